// Models one Sentinel set: three Sentinels, three data servers, two clients and one lock.
//
// Server 0 is the primary, 1 its replica, and 2 an unrelated server. After a failover, the old
// primary keeps accepting writes, and the new one has none of its keys. A look-up queries the
// Sentinels one by one, and any other event can occur in between. Clocks are exact. A Sentinel
// replies with a primary and its epoch, a number that each failover increases.
//
//   rule=0      query until a majority agrees, then choose the reply with the highest epoch (on a
//               tie, the larger address). A connected client ignores a lower epoch
//   rule=1      choose the majority's primary. Without one, prefer Sentinels that know their peers,
//               then the highest epoch; a tie gives no result. A connected client switches servers
//               only for a majority or a higher epoch
//   rule=2      choose the majority's primary, or give no result
//   view=N      quarantine: the majority must also agree on the epoch, and the result (the view) is
//               valid for N ticks from the start of the look-up. A server grants nothing for
//               `closed` ticks after a client connects with an epoch other than the recorded one
//   deaf=N      a look-up may miss N Sentinels; with warm=1, only once the client is connected
//   failover=N  up to N failovers; one Sentinel knows first, and the others learn from it
//   stray=N     Sentinel 0 restarts without its state, monitors server 2, and has epoch N - 1
//   revert=1    Sentinel 0 restarts with its initial configuration
//   monitor=N   N times, all Sentinels are told, one by one, to monitor the other server at epoch 0
//   clear=1     with `monitor`: that server is restarted first, once all views of it have expired
#include "bfs.h"

constexpr int S = 3, NOWHERE = 3;
static int rule, view, closed, ttl, deaf, warm, failovers, stray, revert, monitors, clear;

struct Config {
  uint8_t server = NOWHERE, epoch = 0, alone = 0;
  bool operator==(const Config& o) const { return server == o.server && epoch == o.epoch; }
};

struct Client {
  Config at;         // the server and epoch that the client is connected to
  uint8_t view = 0;  // ticks for which the last look-up's result stays valid
  uint8_t held = 0;  // ticks until the client's lock expires
  uint8_t key = 0;   // the server that has the lock's key
  // The look-up in progress:
  //   asked: bit mask of the Sentinels queried so far;
  //   age: ticks since it began;
  //   steady: 1 if no Sentinel's configuration has changed since it began.
  uint8_t asked = 0, age = 0, steady = 0;
  Config heard[S];
};

struct State {
  Config sentinels[S];
  Client clients[2];
  uint8_t record[3] = {1, 0, 0};  // per server: its last connection's epoch + 1; 0: none
  uint8_t closed[3] = {};
  uint8_t failovers = 0, restarted = 0, monitors = 0, untold = 0, target = 0;
};

static Search<State> search;

static int naming(const Config* all, Config one, bool same_epoch) {
  int n = 0;
  for (int i = 0; i < S; i++)
    n += all[i].server == one.server && (!same_epoch || all[i].epoch == one.epoch);
  return n;
}

// The configuration that a majority has, or none.
static Config majority(const Config* all, bool same_epoch) {
  Config best;
  for (int i = 0; i < S; i++)
    if (all[i].server != NOWHERE && 2 * naming(all, all[i], same_epoch) > S)
      if (best.server == NOWHERE || all[i].epoch > best.epoch) best = all[i];
  return best;
}

static Config choose(const Config* heard) {
  Config best = majority(heard, view);
  if (view || rule == 2 || (rule == 1 && best.server != NOWHERE)) return best;
  int top = -1;
  for (int i = 0; i < S; i++) {
    Config one = heard[i];
    if (one.server == NOWHERE) continue;
    int rank = rule ? !one.alone * 16 + one.epoch : one.epoch * 4 + one.server;
    if (rank == top && one.server != best.server) best.server = NOWHERE;
    if (rank > top) top = rank, best = one;
  }
  // Ignore the epoch of a Sentinel that knows no peers, because no other Sentinel has voted for it.
  if (rule && best.alone) best.epoch = 0;
  return best;
}

static void finish_lookup(State s, int c) {
  Client& me = s.clients[c];
  Config found = choose(me.heard);
  bool agreed = majority(me.heard, false).server != NOWHERE, all = true;
  for (int i = 0; i < S; i++) all &= me.heard[i].server != NOWHERE;
  found.alone = 0;
  if (found.server != NOWHERE && view) {
    if (me.age >= view) found.server = NOWHERE;
    else me.view = view - me.age;
  }
  if (found.server != NOWHERE) {
    bool follows = view || me.at.server == NOWHERE || found.epoch > me.at.epoch;
    follows |= rule ? agreed : found.epoch == me.at.epoch;
    if (follows && view && !(found == me.at) && s.record[found.server] != found.epoch + 1) {
      s.record[found.server] = found.epoch + 1;
      s.closed[found.server] = closed;
    }
    if (follows) me.at = found;
  }
  string violated;
  Config most = majority(s.sentinels, view);
  if (me.steady && (all || agreed) && most.server != NOWHERE && me.at.server != most.server)
    violated += "MAJORITY|";
  // FAILOVER: without a majority, the client must follow a Sentinel that knows the last failover.
  for (int i = 0; i < S && !agreed && s.failovers; i++) {
    Config one = me.heard[i];
    bool latest = one.server != NOWHERE && !one.alone && one.epoch == s.failovers;
    if (latest && me.at.server != one.server) violated += "FAILOVER|";
  }
  me.asked = me.age = me.steady = 0;
  for (Config& one : me.heard) one = Config();
  search.emit(s, violated, [&] { return text("client %d is at server %d", c, me.at.server); });
}

static void follow_client(const State& from, int c) {
  const Client& me = from.clients[c];
  int missed = 0;
  for (int i = 0; i < S; i++) missed += me.asked >> i & 1 && me.heard[i].server == NOWHERE;
  if (me.asked == 7 || majority(me.heard, view || !rule).server != NOWHERE) {
    finish_lookup(from, c);
  } else if (!from.clients[1 - c].asked || view) {  // overlapping look-ups matter only with `view`
    for (int i = 0; i < S; i++) {
      if (me.asked >> i & 1) continue;
      State s = from;
      Client& next = s.clients[c];
      if (!next.asked) next.steady = options.count("MAJORITY");
      next.asked |= 1 << i;
      if (missed < deaf && (!warm || me.at.server != NOWHERE))
        search.emit(s, "", [&] { return text("client %d misses Sentinel %d", c, i); });
      next.heard[i] = s.sentinels[i];
      search.emit(s, "", [&] { return text("client %d hears Sentinel %d", c, i); });
    }
  }
  int server = me.at.server;
  const Client& other = from.clients[1 - c];
  if (server == NOWHERE || !options.count("MUTEX")) return;
  if ((view && !me.view) || from.closed[server] || (other.held && other.key == server)) return;
  State s = from;
  s.clients[c].held = ttl;
  s.clients[c].key = server;
  search.emit(s, other.held ? "MUTEX|" : "",
              [&] { return text("client %d locks or extends on server %d", c, server); });
}

static void change(State s, int i, Config to, const char* why) {
  s.sentinels[i] = to;
  for (Client& client : s.clients) client.steady = 0;
  search.emit(s, "", [&] {
    return text("Sentinel %d %s: server %d, epoch %d", i, why, to.server, to.epoch);
  });
}

static void follow_sentinels(const State& from) {
  for (int i = 0; i < S; i++) {
    Config mine = from.sentinels[i];
    if (from.untold >> i & 1) {
      State s = from;
      s.untold ^= 1 << i;
      change(s, i, {s.target, 0, 0}, "is told to monitor");
    }
    if (mine.alone || from.untold) continue;
    for (Config other : from.sentinels)
      if (!other.alone && other.epoch > mine.epoch) change(from, i, other, "learns");
    if (from.failovers < failovers && !from.monitors && mine.epoch == from.failovers) {
      State s = from;
      change(s, i, {uint8_t(1 - mine.server), ++s.failovers, 0}, "fails over");
    }
  }
  State s = from;
  s.restarted = 1;
  if (stray && !from.restarted) change(s, 0, {2, uint8_t(stray - 1), 1}, "returns");
  if (revert && !from.restarted) change(s, 0, {0, 0, 0}, "returns");
  if (from.monitors < monitors && !from.untold && naming(s.sentinels, s.sentinels[0], true) == S) {
    s = from;
    s.monitors++;
    s.untold = 7;
    s.target = 1 - s.sentinels[0].server;
    if (clear) {  // a restart closes the server's connections, and invalidates its recorded epoch
      s.record[s.target] = 0;
      for (Client& client : s.clients) {
        bool recent = client.age < view && naming(client.heard, {s.target}, false);
        if (recent || (client.view && client.at.server == s.target)) return;
        if (client.at.server == s.target) client.at = Config();
      }
    }
    search.emit(s, "", [&] { return text("the operator chooses server %d", s.target); });
  }
}

static void follow(const State& from) {
  follow_sentinels(from);
  for (int c = 0; c < 2; c++) follow_client(from, c);
  State s = from;
  for (uint8_t& left : s.closed) left -= left > 0;
  for (Client& client : s.clients) {
    client.view -= client.view > 0;
    client.held -= client.held > 0;
    if (!client.held) client.key = 0;
    client.age += client.asked && client.age < view;
  }
  search.emit(s, "", [] { return string("a tick passes"); });
}

int main(int count, char** words) {
  read_options(count, words);
  rule = option("rule", 1), view = option("view", 0), ttl = option("ttl", 1);
  closed = option("closed", ttl + view), deaf = option("deaf", 0), warm = option("warm", 0);
  failovers = option("failover", 0), stray = option("stray", 0), revert = option("revert", 0);
  monitors = option("monitor", 0), clear = option("clear", 0);
  State first;
  for (Config& sentinel : first.sentinels) sentinel.server = 0;
  search.add(first);
  search.run(follow);
}
