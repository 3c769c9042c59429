// Can two clients hold one lock? Models the rules of docs/safety.md, and variants that break one.
//
// There are three masters, and TRIES attempts to acquire the lock, each by a different client. Time
// advances in ticks, without a bound. A message may be delayed indefinitely, and a client may pause
// anywhere. Clocks drift: a key lives for its ttl plus or minus `dn` ticks, and a client may
// overrun its deadline by up to `dc` ticks.
//
// MUTEX: no two attempts hold the lock at the same time, each before its own deadline.
// CONT: if replies after the deadline keep a lock, no other client has held it in between.
// ORPHAN: no attempt sets a key after its own delete has run.
#include "bfs.h"
#ifndef TRIES
#define TRIES 2
#endif
const int N = 3, QUORUM = N / 2 + 1, ROUNDS = 2;
// LATE means that the deadline has passed, but replies to an extension may still keep the lock.
enum Phase { IDLE, TRYING, HOLDING, LATE, OVER };

struct Try {
  // age: ticks since the client sent the SET or extension that its deadline is based on.
  // extension_age: ticks since it sent the latest extension.
  uint8_t phase, age, extension_age, extensions;
  // The fields from `granted` to `cached` are bit masks, with one bit for each master.
  // granted: the SET succeeded. killed: the SET can no longer run. deleted: the delete has run.
  uint8_t granted, killed, deleted;
  // voters: the master's replies to extensions count (see the option `rule`).
  // again: an extension has recreated the key on this master.
  uint8_t voters, again;
  // For each extension, sent: the masters that have yet to run it; answers: the masters whose
  // confirmations count towards its quorum.
  uint8_t sent[ROUNDS], answers[ROUNDS];
  uint8_t cached;                         // the client was connected before the master restarted
  uint8_t others;                         // a flag: a rival has held the lock since the deadline
  // Each master's run ID, which changes at a restart, as the client last saw it.
  uint8_t epoch[N];
};

struct State {
  // Per master, key: the stored token, or 0; left: ticks until it expires; healed: 1 if an
  // extension has recreated it.
  uint8_t key[N], left[N], healed[N];
  uint8_t uptime[N], crashes;
  // Per master, to detect restarts (with the option `mark`):
  //   epoch: its run ID, which changes at a restart;
  //   marker: the run ID that a client last stored on it;
  //   closed: ticks for which it still refuses locks, after a client found `marker` out of date.
  uint8_t marker[N], closed[N], epoch[N];
  Try tries[TRIES];
};

struct Lock : Search<State> {
  const int ttl = option("ttl", 4);
  const int ttl1 = option("ttl1", ttl);  // the ttl of the first attempt
  const int dn = option("dn", 1), dc = option("dc", 1);
  const int drift = option("drift", dn + dc);  // ticks that clients subtract from the validity
  const int stamp = option("stamp", 0);        // 1: the validity starts when the replies arrive
  // 1: the second attempt reuses the first attempt's token. 2: like 1, but its SET goes only to
  // masters that have run the first attempt's delete.
  const int reuse = option("reuse", 0);
  const int mine = option("mine", 0);          // 1: finding one's own token counts as a grant
  // How the delete is sent:
  //   0: on any connection;
  //   1: after the SET, on the same connection;
  //   2: after the SET's connection has been killed.
  const int clean = option("clean", 0);
  const int crash = option("crash", 0);    // the maximum number of restarts that lose the keys
  const int closed = option("closed", 0);  // ticks for which a restarted master grants nothing
  const int cached = option("cached", 0);  // 1: clients connected before a restart ignore `closed`
  // mark=1: each SET detects a restart by comparing a marker key with the master's run ID.
  // snap=1: the marker survives the restart, in a snapshot.
  // stale=1: clients keep using the old run ID.
  // flush=1: the keys are lost through FLUSHALL instead of a restart.
  const int mark = option("mark", 0), snap = option("snap", 0), stale = option("stale", 0);
  const int flush = option("flush", 0);
  const int extend = option("extend", 0);  // the maximum number of extensions per attempt
  const int both = option("both", 0);      // 1: both attempts extend, not only the first
  // Whether an extension recreates a master's lost key. 0: no; 1: yes, but the master never votes
  // again; 2: yes, and it votes from the next extension on; 3: yes, and it votes at once.
  const int heal = option("heal", 0);
  // Which masters' replies to an extension count:
  //   0: all that have the key;
  //   1: those that granted the lock;
  //   2: like 1, and those whose key was recreated;
  //   3: like 0 until the deadline. After it, only those that granted or confirmed the lock in
  //      time, and cannot have had their key recreated since (rule 7 of docs/safety.md).
  const int rule = option("rule", 0);
  const int late = option("late", 0);  // 1: replies to an extension also count after the deadline
  const int held = option("held", 0);  // 1: start with the first attempt granted by all masters

  int token(int a) { return reuse && a <= 1 ? 1 : a + 1; }
  int ttl_of(int a) { return a == 0 ? ttl1 : ttl; }
  // The `Try::age` at which attempt `a` has stopped using the lock, even if its clock is slow.
  int end(int a) { return ttl_of(a) - drift + dc; }
  // Whether a restarted master may grant locks again. Its clock may be `dn` ticks fast.
  bool open(const State& s, int n) { return s.uptime[n] + dn >= closed; }

  string hold(State& x, int a) {
    string violated;
    for (int b = 0; b < TRIES; b++) {
      if (b == a) continue;
      if (x.tries[b].phase == HOLDING) violated += "MUTEX|";
      if (x.tries[b].phase == LATE) x.tries[b].others = 1;
    }
    if (x.tries[a].others) violated += "CONT|";
    x.tries[a].others = 0;
    x.tries[a].phase = HOLDING;
    return violated;
  }

  void finish(Try& t) {
    t.phase = OVER;
    t.age = t.extension_age = t.voters = t.again = t.others = 0;
    memset(t.answers, 0, sizeof t.answers);
  }

  void remove(State& x, int n) { x.key[n] = x.healed[n] = x.left[n] = 0; }

  void follow(const State& s) {
    tick(s);
    for (int n = 0; n < N; n++) {
      if (s.key[n] && s.left[n] <= 2 * dn) {
        State x = s;
        remove(x, n);
        emit(x, "", [&] { return text("master %d: the key expires", n + 1); });
      }
      if (s.crashes < crash) restart(s, n);
      for (int a = 0; a < TRIES; a++) {
        if (s.tries[a].phase == IDLE) continue;
        execute_set(s, n, a);
        if (s.tries[a].phase == OVER) execute_delete(s, n, a);
        for (int k = 0; k < s.tries[a].extensions; k++) {
          if (s.tries[a].sent[k] >> n & 1) execute_extension(s, n, a, k);
        }
      }
    }
    for (int a = 0; a < TRIES; a++) {
      if (s.tries[a].phase == IDLE) start(s, a);
      if (s.tries[a].phase == TRYING) judge(s, a);
      if (s.tries[a].phase == HOLDING) go_on(s, a);
      if (s.tries[a].phase == HOLDING || s.tries[a].phase == LATE) judge_extension(s, a);
    }
  }

  void tick(const State& s) {
    State x = s;
    string news;
    for (int n = 0; n < N; n++) {
      if (x.key[n] && !x.left[n]--) remove(x, n);
      if (x.uptime[n] < closed) x.uptime[n]++;
      if (x.closed[n]) x.closed[n]--;
    }
    for (int a = 0; a < TRIES; a++) {
      Try& t = x.tries[a];
      if (t.phase == TRYING || t.phase == HOLDING) t.age++;
      if ((t.phase == HOLDING || t.phase == LATE) && t.extensions && t.extension_age < end(a)) {
        t.extension_age++;
      }
      bool hopes = late && t.extensions && t.extension_age < end(a);
      if (t.phase == HOLDING && t.age >= end(a) && hopes) {
        t.phase = LATE;
        t.age = 0;
        news += text("; the deadline of %c is over, answers may come", 'A' + a);
      } else if (t.phase == LATE ? !hopes : t.phase != IDLE && t.age >= end(a)) {
        finish(t);
        news += text("; the time of %c is over", 'A' + a);
      }
    }
    emit(x, "", [&] { return "tick" + news; });
  }

  void restart(const State& s, int n) {
    State x = s;
    x.crashes++;
    remove(x, n);
    x.uptime[n] = mark ? closed : 0;
    x.closed[n] = 0;
    if (!snap) x.marker[n] = 0;
    if (mark && !flush) x.epoch[n]++;
    for (Try& t : x.tries) {
      if (t.phase != IDLE && !stale) t.epoch[n] = x.epoch[n];
      if (t.phase != IDLE && t.phase != OVER && cached) t.cached |= 1 << n;
    }
    emit(x, "", [&] { return text("master %d restarts without its keys", n + 1); });
  }

  void execute_set(const State& s, int n, int a) {
    const Try& t = s.tries[a];
    if ((t.granted | t.killed) >> n & 1) return;
    if (a == 1 && reuse == 2 && !(s.tries[0].deleted >> n & 1)) return;
    State x = s;
    if (mark && s.marker[n] != t.epoch[n]) {
      x.marker[n] = t.epoch[n];
      x.closed[n] = closed;
      emit(x, "", [&] { return text("master %d: refuses %c, and is closed", n + 1, 'A' + a); });
      return;
    }
    bool found = mine && s.key[n] == token(a);
    if (mark ? s.closed[n] > dn : !open(s, n) && !(t.cached >> n & 1)) return;
    if (s.key[n] && !found) return;
    x.tries[a].granted |= 1 << n;
    if (!found) {
      x.key[n] = token(a);
      x.left[n] = ttl_of(a) + dn;
    }
    emit(x, t.deleted >> n & 1 ? "ORPHAN|" : "", [&] {
      return text("master %d: SET of %c: %s", n + 1, 'A' + a, found ? "has its token" : "granted");
    });
  }

  void execute_delete(const State& s, int n, int a) {
    const Try& t = s.tries[a];
    State x = s;
    if (clean == 1 && !((t.granted | t.killed) >> n & 1)) {
      x.tries[a].killed |= 1 << n;
      emit(x, "", [&] { return text("master %d: SET of %c: refused, or lost", n + 1, 'A' + a); });
    } else if (!(t.deleted >> n & 1)) {
      x.tries[a].deleted |= 1 << n;
      if (clean == 2) x.tries[a].killed |= 1 << n;
      if (s.key[n] == token(a)) remove(x, n);
      emit(x, "", [&] { return text("master %d: clean-up of %c", n + 1, 'A' + a); });
    }
  }

  void execute_extension(const State& s, int n, int a, int k) {
    const Try& t = s.tries[a];
    bool ours = s.key[n] == token(a), voter = t.voters >> n & 1;
    if (!ours && (s.key[n] || !heal)) return;
    State x = s;
    Try& y = x.tries[a];
    y.sent[k] &= ~(1 << n);
    x.left[n] = ttl_of(a) + dn;
    bool counts = heal == 3;
    if (ours) {
      counts = rule == 1 ? voter && !s.healed[n] : rule == 2 ? voter || s.healed[n] : true;
      if (heal == 1 && !voter) counts = false;
    } else {
      x.key[n] = token(a);
      x.healed[n] = 1;
      if (heal == 1 || rule == 3) y.voters &= ~(1 << n);
      if (rule == 3) y.again |= 1 << n;
    }
    counts &= k == t.extensions - 1 && t.phase != OVER && (open(s, n) || cached);
    if (counts) y.answers[k] |= 1 << n;
    emit(x, !ours && t.deleted >> n & 1 ? "ORPHAN|" : "", [&] {
      return text("master %d: extension %d of %c: %s%s", n + 1, k + 1, 'A' + a,
                  ours ? "has its key" : "gets the key again", counts ? ", counts" : "");
    });
  }

  void start(const State& s, int a) {
    if (a && s.tries[a - 1].phase == IDLE) return;
    if (a == 1 && reuse && s.tries[0].phase != OVER) return;
    State x = s;
    x.tries[a].phase = TRYING;
    memcpy(x.tries[a].epoch, s.epoch, N);
    emit(x, "", [&] { return text("%c begins, and sends its SETs", 'A' + a); });
  }

  // The attempt gives up, or succeeds with any quorum of the grants so far.
  void judge(const State& s, int a) {
    int granted = s.tries[a].granted;
    State over = s;
    finish(over.tries[a]);
    emit(over, "", [&] { return text("%c gives up", 'A' + a); });
    for (int read = granted; read; read = (read - 1) & granted) {
      if (count(read) < QUORUM || (!extend && read != granted)) continue;
      State x = s;
      x.tries[a].voters = extend ? read : 0;
      if (stamp) x.tries[a].age = 0;
      emit(x, hold(x, a), [&] { return text("%c HOLDS the lock", 'A' + a); });
    }
  }

  void go_on(const State& s, int a) {
    const Try& t = s.tries[a];
    State over = s;
    finish(over.tries[a]);
    emit(over, "", [&] { return text("%c releases the lock", 'A' + a); });
    for (int n = 0; n < N && rule == 3; n++) {
      if (!((t.granted & ~t.voters & ~t.again) >> n & 1)) continue;
      State x = s;
      x.tries[a].voters |= 1 << n;
      emit(x, "", [&] { return text("%c reads the grant of master %d", 'A' + a, n + 1); });
    }
    if (t.extensions < extend && (a == 0 || both)) {
      State x = s;
      x.tries[a].sent[t.extensions] = (1 << N) - 1;
      x.tries[a].extensions++;
      x.tries[a].extension_age = 0;
      emit(x, "", [&] { return text("%c sends extension %d", 'A' + a, t.extensions + 1); });
    }
  }

  void judge_extension(const State& s, int a) {
    const Try& t = s.tries[a];
    if (!t.extensions || t.extension_age >= end(a)) return;
    int answers = t.answers[t.extensions - 1];
    if (count(rule == 3 && t.phase == LATE ? answers & t.voters : answers) < QUORUM) return;
    State x = s;
    Try& y = x.tries[a];
    y.age = t.extension_age;
    y.answers[t.extensions - 1] = 0;
    string violated;
    if (t.phase == LATE) {
      violated = hold(x, a);
    } else if (rule == 3) {
      // Masters that confirmed in time become voters, whose later replies count past the deadline.
      // Exclude those with an earlier extension in flight, which could recreate an expired key.
      for (int k = 0; k < t.extensions - 1; k++) answers &= ~t.sent[k];
      y.voters |= answers;
    }
    emit(x, violated, [&] {
      return text("%c has extended the lock%s", 'A' + a, t.phase == LATE ? ", late: HOLDS it" : "");
    });
  }
};

int main(int argc, char** argv) {
  read_options(argc, argv);
  Lock lock;
  State s{};
  for (int n = 0; n < N; n++) {
    s.uptime[n] = lock.closed;
    s.marker[n] = s.epoch[n] = lock.mark;
    if (!lock.held) continue;
    s.key[n] = 1;
    s.left[n] = lock.ttl + lock.dn;
    s.tries[0].phase = HOLDING;
    s.tries[0].granted = s.tries[0].voters = (1 << N) - 1;
  }
  lock.add(s);
  lock.run([&](const State& state) { lock.follow(state); });
}
