// May a master get a lock's key after the grant? Rule 7 of docs/safety.md.
//
// Masters 0 and 1 have granted a lock, and master 2 was still connecting. To copy the key to master
// 2 (a "repair"), the holder checks that a quorum has it, prepares a SET NX, and sends that later.
// The holder may extend once, with any ttl, and release at any time. Clocks are exact, and a
// connection runs its commands in order.
//
// LASTS: a quorum has the key until the holder's deadline.
// SHORT: the SET's ttl is no more than what was left of the lock when it was prepared.
// GONE: once a release and all other commands have run, no master has the key.
// FREE: at that point, no quorum has the key.
// KNOWN: a repair that begins after a release has run sends no SET.
#include <algorithm>

#include "bfs.h"
const int N = 3, QUORUM = 2, LATE = 2, ALL = 7, TTL = 3, DEPTH = 4;
enum Command : uint8_t { NO_COMMAND, CHECK, SET, EXTEND, DELETE };
enum Repair : uint8_t { NOT_BEGUN, CHECKING, PREPARED, OVER };

struct State {
  // Per master, left: ticks until its key expires; queue: the commands in flight to it.
  uint8_t left[N], queue[N][DEPTH];
  uint8_t valid;                     // ticks until the holder's deadline
  uint8_t released;                  // 1 once the holder has released the lock
  uint8_t reached;                   // bit mask of the masters that the release is sent to
  uint8_t repair, checked, set_ttl, begun_after;
  uint8_t extend_ttl, extend_left, confirmed;
  uint8_t deleted;  // bits of the masters that have run another client's release
};

struct Model : Search<State> {
  // A repair is a SET that copies a held lock's key to the master that missed the acquire.
  // Each option turns on (1) or off (0) the behaviour described beside it.
  const int check = option("check", 1);    // repair only after a quorum confirms it has the key
  const int cancel = option("cancel", 1);  // a release cancels a repair that is not sent yet
  const int follow_set = option("follow", 1);  // a release also goes to the repaired master
  const int whole = option("whole", 0);        // a repair sets the full ttl, not the time left
  const int votes = option("votes", 0);        // a repair counts towards an extension's quorum
  const int other = option("other", 0);        // another client releases the lock by its token

  static void send(State& x, int masters, Command command) {
    for (int n = 0; n < N; n++)
      if (masters >> n & 1) *std::find(x.queue[n], x.queue[n] + DEPTH, NO_COMMAND) = command;
  }

  void step(const State& x, const char* label, string violated = "") {
    int lasting = 0, keys = 0, in_flight = 0;
    for (int n = 0; n < N; n++) {
      lasting += x.left[n] >= x.valid;
      keys += x.left[n] > 0;
      in_flight += x.queue[n][0] != NO_COMMAND;
    }
    bool is_over = (x.released || x.deleted == ALL) && !in_flight;
    if (!x.released && !x.deleted && lasting < QUORUM) violated += "LASTS|";
    if (is_over && keys) violated += keys < QUORUM ? "GONE|" : "GONE|FREE|";
    emit(x, violated, [&] { return label; });
  }

  void follow(const State& s) {
    tick(s);
    for (int n = 0; n < N; n++) {
      if (s.queue[n][0]) execute(s, n);
      if (other && !(s.deleted >> n & 1)) release_by_token(s, n);
    }
    if (s.repair == PREPARED) send_set(s);
    if (s.released || !s.valid) return;
    release(s);
    if (s.repair == NOT_BEGUN) begin_repair(s);
    if (s.repair == CHECKING && (!check || count(s.checked) >= QUORUM)) prepare_set(s);
    for (int ttl = 1; ttl <= TTL + 1 && !s.extend_ttl; ttl++) extend(s, ttl);
    if (count(s.confirmed) >= QUORUM) confirm(s);
  }

  void tick(State x) {
    for (uint8_t* ticks : {&x.valid, &x.extend_left, &x.left[0], &x.left[1], &x.left[2]})
      *ticks -= *ticks > 0;
    step(x, "tick");
  }

  void execute(State x, int n) {
    int command = x.queue[n][0];
    memmove(x.queue[n], x.queue[n] + 1, DEPTH - 1);
    x.queue[n][DEPTH - 1] = NO_COMMAND;
    if (command == DELETE) x.left[n] = 0;
    if (command == CHECK && x.left[n]) x.checked |= 1 << n;
    if (command == EXTEND && x.left[n]) x.left[n] = x.extend_ttl, x.confirmed |= 1 << n;
    if (command == SET && !x.left[n]) x.left[n] = x.set_ttl, x.confirmed |= votes << n;
    const char* names[] = {"", "check", "SET", "extension", "release"};
    step(x, text("master %d runs the %s", n, names[command]).c_str());
  }

  void begin_repair(State x) {
    x.repair = CHECKING;
    x.begun_after = x.deleted == ALL;
    send(x, x.reached, CHECK);
    step(x, "the repair begins");
  }

  void prepare_set(State x) {
    x.repair = PREPARED;
    x.set_ttl = whole ? TTL : x.valid;
    x.reached |= follow_set << LATE;
    step(x, "the SET is prepared", x.set_ttl > x.valid ? "SHORT|" : "");
  }

  void send_set(State x) {
    x.repair = OVER;
    send(x, 1 << LATE, SET);
    step(x, "the SET is sent", x.begun_after ? "KNOWN|" : "");
  }

  void extend(State x, int ttl) {
    x.valid = std::min<int>(x.valid, ttl);
    x.extend_ttl = x.extend_left = ttl;
    send(x, x.reached, EXTEND);
    step(x, "an extension is sent");
  }

  void confirm(State x) {
    x.valid = std::max(x.valid, x.extend_left);
    step(x, "a quorum confirms it");
  }

  void release(State x) {
    x.released = 1;
    if (cancel) x.repair = OVER;
    send(x, x.reached, DELETE);
    step(x, "the holder releases");
  }

  void release_by_token(State x, int n) {
    x.deleted |= 1 << n;
    x.left[n] = 0;
    step(x, text("master %d runs another client's release", n).c_str());
  }
};

int main(int argc, char** argv) {
  read_options(argc, argv);
  Model model;
  State s{};
  s.valid = s.left[0] = s.left[1] = TTL;
  s.reached = ALL & ~(1 << LATE);
  model.add(s);
  model.run([&](const State& state) { model.follow(state); });
}
