// Can a lost extension end a key before its holder's deadline? Rule 7 of docs/safety.md.
//
// One lock on three masters is extended three times, each time with any ttl. Clocks are exact. A
// connection runs its commands in order. If it breaks, they are lost: each may run at any later time.
//
// LASTS: a quorum has the key until the deadline.
// FULL: a confirmed extension gives its whole ttl, unless a shorter one of this lock was lost.
#include <algorithm>

#include "bfs.h"
const int N = 3, QUORUM = N / 2 + 1, ROUNDS = 3, LONGEST = 3, NONE_LOST = LONGEST + 1;

struct Master {
  uint8_t left;               // ticks until its key expires
  uint8_t sent, lost;         // bit masks of the extensions that are in flight, and that were lost
  uint8_t replied;            // 1 if this master has confirmed the latest extension
  // shortest: the shortest ttl among this master's lost extensions.
  // doubted: what the client assumes that ttl to be; 0 if it could be any.
  uint8_t shortest, doubted;

  bool operator<(const Master& other) const { return memcmp(this, &other, sizeof other) < 0; }
};

struct State {
  // valid: ticks until the holder's deadline.
  // extensions: how many were sent.
  // age: ticks since the latest one was sent.
  uint8_t valid, extensions, age;
  uint8_t ttl[ROUNDS];
  Master masters[N];  // sorted, since they are interchangeable
};

struct Expiry : Search<State> {
  // What the client assumes after a connection breaks. Its unanswered ("lost") commands may still
  // run, and an extension among them may shorten the ttl of a key:
  //   0: no lost command will run;
  //   1: the key of any lock may be shortened;
  //   2: only the keys of locks with lost commands may be shortened;
  //   3: like 2, but no further than to the shortest ttl of those commands;
  //   4: like 2, but no further than to the ttl of the last of those commands.
  const int doubt = option("doubt", 3);
  // The client records lost commands in a table of limited size. This lock's entry may be:
  //   0: never evicted;
  //   1: evicted and forgotten;
  //   2: evicted, after which the client assumes that an extension with any ttl was lost.
  const int evict = option("evict", 0);

  void follow(const State& s) {
    if (!s.valid) return;
    tick(s);
    for (int n = 0; n < N; n++) {
      for (int k = 0; k < s.extensions; k++) execute(s, n, k);
      break_off(s, n, true);
      break_off(s, n, false);
      if (!evict) continue;
      State x = s;
      x.masters[n].doubted = evict == 1 ? NONE_LOST : 0;
      step(x, "", [] { return "a master's entry is evicted"; });
    }
    for (int ttl = 1; ttl <= LONGEST && s.extensions < ROUNDS; ttl++) extend(s, ttl);
    confirm(s);
  }

  template <class Label>
  void step(State x, string violated, Label label) {
    int lasting = 0;
    for (Master& m : x.masters) {
      lasting += m.left >= x.valid;
      // An expired key never returns. Clear the master's other fields, so that states that differ
      // only in them are searched once.
      if (!m.left && !m.replied) m = {};
    }
    std::sort(x.masters, x.masters + N);
    emit(x, lasting < QUORUM ? violated + "LASTS|" : violated, label);
  }

  void tick(State x) {
    x.valid--;
    x.age += x.extensions > 0 && x.age < LONGEST;
    for (Master& m : x.masters) m.left -= m.left > 0;
    step(x, "", [] { return "tick"; });
  }

  void execute(State x, int n, int k) {
    Master& m = x.masters[n];
    bool next = (m.sent & -m.sent) == 1 << k;
    if (!m.left || (!next && !(m.lost >> k & 1))) return;
    m.sent &= ~(1 << k);
    m.lost &= ~(1 << k);
    m.left = x.ttl[k];
    m.replied |= next && k == x.extensions - 1;
    step(x, "", [&] { return text("a master runs extension %d%s", k + 1, next ? "" : ", late"); });
  }

  // Breaks a connection. With `killed`, CLIENT KILL succeeds, so its commands can no longer run.
  void break_off(State x, int n, bool killed) {
    Master& m = x.masters[n];
    if (doubt == 1 && !killed) m.doubted = 0;  // commands of other locks may have been lost
    for (int k = 0; k < x.extensions && !killed; k++) {
      if (!(m.sent >> k & 1)) continue;
      m.lost |= 1 << k;
      m.shortest = std::min(m.shortest, x.ttl[k]);
      if (doubt == 2) m.doubted = 0;
      if (doubt == 3) m.doubted = std::min(m.doubted, x.ttl[k]);
      if (doubt == 4) m.doubted = x.ttl[k];
    }
    m.sent = 0;
    step(x, "", [&] { return killed ? "a connection breaks, and is killed" : "a connection breaks"; });
  }

  void extend(State x, int ttl) {
    x.valid = std::min<int>(x.valid, ttl);
    for (Master& m : x.masters) {
      m.sent |= 1 << x.extensions;
      m.replied = 0;
    }
    x.ttl[x.extensions++] = ttl;
    x.age = 0;
    step(x, "", [&] { return text("extension %d is sent, with a ttl of %d", x.extensions, ttl); });
  }

  void confirm(State x) {
    if (!x.extensions) return;
    int ttl = x.ttl[x.extensions - 1], least = ttl, replies = 0, trusted = 0, safe = 0;
    for (Master& m : x.masters) {
      if (!m.replied) continue;
      replies++;
      trusted += m.doubted >= ttl;
      safe += m.shortest >= ttl;
      least = std::min<int>(least, m.doubted);
      m.replied = 0;
    }
    if (replies < QUORUM) return;
    // `doubted` is 0 if the client does not know a lost extension's ttl. That ttl is still at
    // least the shortest one sent for this lock, so raise `least` to that.
    least = std::max<int>(least, *std::min_element(x.ttl, x.ttl + x.extensions));
    int given = trusted >= QUORUM ? ttl : least;
    x.valid = std::max<int>(x.valid, given - x.age);
    step(x, safe >= QUORUM && given < ttl ? "FULL|" : "",
         [&] { return text("a quorum confirms it, for a ttl of %d", given); });
  }
};

int main(int argc, char** argv) {
  read_options(argc, argv);
  Expiry expiry;
  State s{};
  s.valid = 2;
  for (Master& m : s.masters) m = {s.valid, 0, 0, 0, NONE_LOST, NONE_LOST};
  expiry.add(s);
  expiry.run([&](const State& state) { expiry.follow(state); });
}
