"""Releases, extensions, or queries of permits that leave in one write share one script call.

The last such command of a pipeline is its `group`. While the group's bytes are still in `out`,
another item is spliced into them, so nothing is delayed, and `out` can be sent at any time:

    *<words> EVALSHA <hash> <number of keys> <key>... <notify mode> (<token> [<ttl>])...

An item moves forward only, past single commands for other keys. So a delete stays behind its SET,
and every command keeps the number of its reply line, by which waiting threads are woken. The reply
is one line with a character per item. Rounds see a vote per item, as without combining.

If a server refuses the combined form, its items are sent again one by one, and that connection
combines no more. A key that is reported missing is asked for again alone: MGET does not see keys of
other types, and a sharding proxy may have routed the call by its first key.
"""

cdef enum:
    MAX_MEMBERS = 64            # items per combined command: about 0.2 ms, and under 200 arguments
    MAX_BYTES = 16 * 1024       # a combined command above this size gets no more items
    MAX_PASSED = 16             # queued commands that an item may overtake to join a combined one

cdef enum:      # indexes of `Group.sizes`
    LENGTH = 0
    CALL = 1
    KEY_COUNT = 2
    KEYS = 3
    ARGUMENTS = 4

# Errors that combining may have caused, so the items are retried as single commands.
cdef frozenset _REFUSALS = frozenset(("ERR", "NOPERM", "CROSSSLOT", "MOVED", "ASK", "TRYAGAIN"))


cdef int coalesce(
    Connection connection, Round round, int item, int count, Buf* commands, int64_t now
) except -1:
    """Queue `count` items from `item`, combined if possible. `commands` has their single forms."""
    cdef Pipeline pipeline = connection.pipeline
    cdef Group* group = &pipeline.group
    cdef size_t before = pipeline.out.n
    cdef bint joins = _may_join(pipeline, round, item, count)
    cdef bint has_text = pipeline.text_sent[round.script] < 0
    cdef int taken
    if count == 1 and not joins:
        pipeline.queue(round, item, 1, commands, now)
        # Never rewrite the EVAL that loads a script: later EVALSHA commands depend on it.
        group.script = 0 if has_text else round.combined
        group.first = group.last = pipeline.tickets.tail - 1
        group.line = pipeline.queued
        group.from_end = group.sizes[<int> CALL] = pipeline.out.n - before
        return 0
    try:
        while count:
            if joins:
                taken = _join(pipeline, round, item, count)
            else:
                taken = _begin_group(pipeline, round, item, count, now)
            item += taken
            count -= taken
            joins = False
    except MemoryError:
        connection.end(CLOSED, "no memory for a command")     # `out` has a partial command
        raise
    return 0


cdef inline Ticket* _ticket(Pipeline pipeline, uint64_t at) noexcept:
    return ticket_at(&pipeline.tickets, at)


cdef inline bint _may_join(Pipeline pipeline, Round round, int item, int count) except -1:
    cdef Group* group = &pipeline.group
    cdef Ticket* t
    cdef uint64_t at
    if (
        group.from_end > min(pipeline.out.n, <size_t> MAX_BYTES)
        or group.script != round.combined
        or group.first < pipeline.tickets.head      # the peer replied before the command was sent
        or _ticket(pipeline, group.first).members == MAX_MEMBERS
        or pipeline.tickets.tail - group.last - 1 > <uint64_t> (MAX_PASSED if count == 1 else 0)
    ):
        return False
    for at in range(group.last + 1, pipeline.tickets.tail):
        t = _ticket(pipeline, at)
        # Wait queue commands use another key, but must stay in order with the lock's commands.
        if (
            t.k != 1 or (<Round> t.round).row.advisory
            or (<Round> t.round).key_of(t.item) == round.key_of(item)
        ):
            return False
    return True


cdef int _begin_group(Pipeline pipeline, Round round, int item, int count, int64_t now) except -1:
    """Append a combined command; returns how many of the items it takes."""
    cdef Group* group = &pipeline.group
    count = min(count, <int> MAX_MEMBERS)
    push(&pipeline.tickets, <PyObject*> round, item, count, 0)
    start_clock(pipeline, now)
    pipeline.queued += 1
    pipeline.folded += count - 1
    pipeline._note_queued(round, item, count, pipeline.queued)
    group.script = round.combined
    group.first = group.last = pipeline.tickets.tail - 1
    group.line = pipeline.queued
    group.from_end = group.sizes[<int> CALL] = 0
    _write_first(pipeline)
    return count


cdef int _join(Pipeline pipeline, Round round, int item, int count) except -1:
    """Add items to the pipeline's last combinable command; returns how many fit."""
    cdef Group* group = &pipeline.group
    cdef Ticket ticket
    cdef uint64_t at = pipeline.tickets.tail
    if _ticket(pipeline, group.first).members == 0:
        _write_first(pipeline)
    count = min(count, MAX_MEMBERS - _ticket(pipeline, group.first).members)
    push(&pipeline.tickets, <PyObject*> round, item, count, 0)
    ticket = _ticket(pipeline, at)[0]
    group.last += 1
    while at > group.last:
        _ticket(pipeline, at)[0] = _ticket(pipeline, at - 1)[0]
        at -= 1
    _ticket(pipeline, at)[0] = ticket
    pipeline.folded += count
    pipeline._note_queued(round, item, count, group.line)
    _write_items(pipeline, &ticket)
    return count


cdef int _write_first(Pipeline pipeline) except -1:
    """Encode the start of a combined command, replacing its first item's single command if any."""
    cdef Group* group = &pipeline.group
    cdef bint full = pipeline.text_sent[group.script] < 0
    cdef Buf* call = call_of(group.script, full)
    cdef int section
    if full:
        pipeline.text_sent[group.script] = group.line - 1
    for section in range(ARGUMENTS + 1):
        if section != CALL:
            group.sizes[section] = 0
    _splice(pipeline, CALL, buf_put(&group.words, call.p, call.n))
    _splice(pipeline, ARGUMENTS, put_number(&group.words, pipeline.notify_mode))
    return _write_items(pipeline, _ticket(pipeline, group.first))


cdef int _write_items(Pipeline pipeline, Ticket* t) except -1:
    cdef Buf* words = &pipeline.group.words
    cdef Ticket* first = _ticket(pipeline, pipeline.group.first)
    cdef Round round = <Round> t.round
    cdef bint has_ttl = round.row.sets_expiry
    cdef bytes word
    cdef int j, failed = 0
    first.members += t.k
    _splice(pipeline, LENGTH, put_length(words, 4 + first.members * (3 if has_ttl else 2)))
    _splice(pipeline, KEY_COUNT, put_number(words, first.members))
    for j in range(t.item, t.item + t.k):
        word = round.key_of(j)
        failed |= put_bulk(words, word, len(word))
    _splice(pipeline, KEYS, failed)
    for j in range(t.item, t.item + t.k):
        word = round.token_of(j)
        failed |= put_bulk(words, word, len(word))
        if has_ttl:
            failed |= put_number(words, round.ttl_of(j))
    return _splice(pipeline, ARGUMENTS, failed)


cdef inline int _splice(Pipeline pipeline, int section, int failed) except -1:
    """Move `group.words` into one section of the combined command.

    KEYS and ARGUMENTS are appended to; the other sections are replaced.

    Args:
        failed: encoding `group.words` ran out of memory.
    """
    cdef Group* group = &pipeline.group
    cdef size_t old = 0 if section >= KEYS else group.sizes[section]
    cdef size_t end = pipeline.out.n - group.from_end
    cdef int i
    for i in range(section + 1):
        end += group.sizes[i]
    if failed or buf_replace(&pipeline.out, end - old, old, &group.words) != 0:
        raise MemoryError("no memory for a command")
    group.sizes[section] += group.words.n - old
    group.from_end += group.words.n - old
    group.words.n = 0
    return 0


cdef Status handle_member(
    Pipeline pipeline, Round round, int64_t now, bint fragment, Result* result
) except? NOTHING:
    """Handle the reply to a combined command for one item, the one at `result.position`."""
    cdef Ticket* t = oldest(pipeline)
    cdef Reply reply = result.reply
    cdef int position = result.position, members = result.members
    cdef Replies replies = pipeline.replies
    cdef bytes results = replies.status
    cdef const char* digits
    cdef bint resend = False
    cdef Status status
    if position:
        pipeline.replied -= 1       # the items share one reply, which must be counted only once
        pipeline.folded -= 1
    if reply == ERROR:
        if replies.kind == "NOSCRIPT":
            pipeline.forget_script(round.combined)
        elif replies.kind in _REFUSALS:
            pipeline.combines = False
            resend = True
        return pipeline.handle_reply(round, reply, now, resend, fragment, result)
    if position == 0 and not (reply == STATUS and _is_valid(results, members, round.row.notifies)):
        return INVALID
    pipeline.has_combined = True
    digits = results
    if digits[position] == c'-':
        resend = not pipeline.is_overtaken(round, t.item + t.done)
        replies.integer = -1
    elif digits[position] == c'0':
        replies.integer = 0
    else:
        replies.integer = digits[position] - c'0' + 4 * (digits[members] - c'0')
    status = pipeline.handle_reply(round, INTEGER, now, resend, fragment, result)
    if status == RESENT:
        _ticket(pipeline, pipeline.tickets.tail - 1).was_missing = True
    return status


cdef bint _is_valid(bytes results, int members, bint notifies) noexcept:
    cdef const char* digits = results
    cdef int i
    if len(results) != members + 1 or not c'0' <= digits[members] <= (c'7' if notifies else c'0'):
        return False
    for i in range(members):
        if digits[i] != c'-' and not c'0' <= digits[i] <= (c'2' if notifies else c'1'):
            return False
    return True
