// Are fencing tokens, which come from the masters' counters, unique and increasing?
//
// There are three masters, each with a counter, and TRIES attempts to acquire the lock. A granted
// SET increments the master's counter and returns it. The fencing token is the largest reply from a
// quorum. Unless a quorum returned exactly that value, the token is written back: smaller counters
// are raised to it. Time is not modelled: a key may vanish at any moment, a message may be delayed
// indefinitely, and a client may pause anywhere.
//
// UNIQUE: no two attempts obtain the same token.
// ORDER: an attempt that begins after another has obtained its token obtains a larger one.
// OBTORDER: a token that is obtained later is larger, even if the attempts overlap.
#include "bfs.h"
#ifndef TRIES
#define TRIES 2
#endif
const int N = 3, QUORUM = N / 2 + 1, MOST = 14;  // MOST is the upper bound of the counters
enum Phase { IDLE, TRYING, WRITING, DONE, OVER };

struct Try {
  uint8_t phase, before, token;  // before: the largest token obtained before this attempt began
  uint8_t answer[N];             // the counter that each master returned; 0: no reply
  uint8_t read;                  // bit mask of the masters whose reply was used
  uint8_t written;               // bit mask of the masters that ran the write-back
  uint8_t twice;                 // bit mask of the masters that ran the SET twice
  uint8_t old;                   // 1 if a master crashed during this attempt
};

struct State {
  uint8_t key[N], counter[N], down, crashes, others;
  Try tries[TRIES];
};

struct Fence : Search<State> {
  const int fast = option("fast", 1);  // 1: skip the write-back if a quorum returned the token
  const int back = option("back", 1);  // 0: never write the token back
  const int all = option("all", 0);    // 1: also write back to masters whose replies were unused
  const int cond = option("cond", 1);  // 0: write back even if the master has lost the key
  const int enough = option("enough", QUORUM);  // masters that must confirm the write-back
  const int jump = option("jump", 1);           // the most that one SET adds to the counter
  const int refused = option("refused", 0);     // 1: masters that refused may raise the token
  const int twice = option("twice", 0);         // 1: a SET may be executed twice
  const int undo = option("undo", 0);           // 1: a failed attempt undoes its increments
  // When a master's lost key may be set again. 1: after the token is obtained; 2: at any time.
  const int heal = option("heal", 0);
  const int timely = option("timely", 0);  // 1: an attempt fails when any of its keys expires
  const int others = option("others", 0);  // how often locks of other names raise a counter
  const int first = option("first", 2);    // the largest counter at the beginning
  const int crash = option("crash", 0);    // the maximum number of crashes
  // A master's counter after a crash. 0: lost; 1: the largest among a quorum of other masters; 2:
  // copied from one other master; 3: the largest of all counters at the time of the crash; 4: like
  // 3, minus one; 5: unchanged.
  const int seed = option("seed", 0);
  // 1: a crashed master returns only after all attempts from before the crash have ended.
  const int closed = option("closed", 0);

  string obtain(State& x, int a) {
    Try& t = x.tries[a];
    string violated;
    for (Try& other : x.tries) {
      if (&other == &t || other.phase != DONE) continue;
      if (other.token == t.token) violated += "UNIQUE|";
      if (other.token > t.token) violated += "OBTORDER|";
    }
    if (t.token <= t.before) violated += "ORDER|";
    t.phase = DONE;
    t.read = t.written = 0;
    return violated;
  }

  static bool is_open(const Try& t) { return t.phase == TRYING || t.phase == WRITING; }

  static int largest(const State& s, int masters) {
    int most = 0;
    for (int n = 0; n < N; n++) {
      if (masters >> n & 1 && s.counter[n] > most) most = s.counter[n];
    }
    return most;
  }

  void follow(const State& s) {
    start(s);
    for (int n = 0; n < N; n++) {
      if (s.key[n]) {
        State x = s;
        Try& t = x.tries[s.key[n] - 1];
        x.key[n] = 0;
        if (timely && is_open(t)) t.phase = OVER;
        emit(x, "", [&] { return text("master %d: the key expires, or is deleted", n + 1); });
      }
      if (s.down >> n & 1) {
        come_back(s, n);
        continue;
      }
      if (s.others < others && s.counter[n] < MOST) {
        State x = s;
        x.counter[n]++;
        x.others++;
        emit(x, "", [&] { return text("master %d: another lock raises the counter", n + 1); });
      }
      for (int a = 0; a < TRIES; a++) {
        if (s.tries[a].phase != IDLE) execute(s, n, a);
      }
      if (s.crashes < crash) fall(s, n);
    }
    for (int a = 0; a < TRIES; a++) {
      const Try& t = s.tries[a];
      if (undo && is_open(t)) {
        State x = s;
        x.tries[a].phase = OVER;
        emit(x, "", [&] { return text("%c gives up", 'A' + a); });
      }
      if (t.phase == TRYING) judge(s, a);
      if (t.phase == WRITING && count(t.written) >= enough) {
        State x = s;
        emit(x, obtain(x, a), [&] { return text("%c obtains %d", 'A' + a, t.token); });
      }
    }
  }

  void start(const State& s) {
    int a = 0, before = 0;
    for (const Try& t : s.tries) {
      if (t.phase != IDLE) a++;
      if (t.phase == DONE && t.token > before) before = t.token;
    }
    if (a == TRIES) return;
    State x = s;
    x.tries[a].phase = TRYING;
    x.tries[a].before = before;
    emit(x, "", [&] { return text("%c begins, and sends its SETs", 'A' + a); });
  }

  void execute(const State& s, int n, int a) {
    const Try& t = s.tries[a];
    int bit = 1 << n;
    for (int j = 1; j <= jump && !s.key[n] && s.counter[n] + j <= MOST; j++) {
      if (t.answer[n] && (!twice || t.twice & bit)) break;
      State x = s;
      x.key[n] = a + 1;
      x.counter[n] += j;
      auto label = [&] {
        return text("master %d: SET of %c%s: granted, %d", n + 1, 'A' + a,
                    t.answer[n] ? ", again" : "", x.counter[n]);
      };
      if (t.answer[n]) {
        x.tries[a].twice |= bit;
        // The SET ran twice, and the client may see either reply. In this state it keeps the first.
        emit(x, "", label);
      }
      x.tries[a].answer[n] = x.counter[n];
      emit(x, "", label);
    }
    if (!s.key[n] && (heal && (t.phase == DONE || (heal == 2 && is_open(t) && t.answer[n])))) {
      State x = s;
      x.key[n] = a + 1;
      emit(x, "", [&] { return text("master %d: gets the key of %c again", n + 1, 'A' + a); });
    }
    bool ours = s.key[n] == a + 1;
    if (t.phase == WRITING && ~t.written & bit && (t.read & bit || all) && (ours || !cond)) {
      State x = s;
      if (x.counter[n] < t.token) x.counter[n] = t.token;
      x.tries[a].written |= bit;
      emit(x, "", [&] { return text("master %d: %d of %c is written", n + 1, t.token, 'A' + a); });
    }
    if (undo && t.phase == OVER && ours && t.answer[n] && s.counter[n] == t.answer[n]) {
      State x = s;
      x.key[n] = 0;
      x.counter[n]--;
      emit(x, "", [&] { return text("master %d: takes back what %c raised", n + 1, 'A' + a); });
    }
  }

  void fall(const State& s, int n) {
    State x = s;
    int most = largest(s, (1 << N) - 1);
    x.crashes++;
    x.key[n] = 0;
    x.down |= 1 << n;
    if (seed != 5) x.counter[n] = seed == 3 ? most : seed == 4 && most ? most - 1 : 0;
    for (Try& t : x.tries) t.old |= is_open(t);
    emit(x, "", [&] { return text("master %d: crashes", n + 1); });
  }

  void come_back(const State& s, int n) {
    State x = s;
    x.down &= ~(1 << n);
    for (Try& t : x.tries) {
      if (closed && is_open(t) && t.old) t.phase = OVER;
    }
    int ask = seed == 1 ? QUORUM : seed == 2 ? 1 : 0;
    for (int asked = 0; asked < 1 << N; asked++) {
      if (asked & (s.down | 1 << n) || count(asked) != ask) continue;
      if (ask) x.counter[n] = largest(s, asked);
      emit(x, "", [&] { return text("master %d: is back, with %d", n + 1, x.counter[n]); });
    }
  }

  // Computes the token for each quorum of replies that the client may have read.
  void judge(const State& s, int a) {
    const Try& t = s.tries[a];
    for (int read = 1; read < 1 << N; read++) {
      int token = 0, granted = 0;
      for (int n = 0; n < N; n++) {
        if (!(read >> n & 1) || !t.answer[n]) continue;
        granted |= 1 << n;
        if (t.answer[n] > token) token = t.answer[n];
      }
      if (granted != read || count(read) < QUORUM) continue;
      take(s, a, read, token);
      for (int n = 0; n < N && refused; n++) {
        if (!(read >> n & 1) && s.counter[n] > token) take(s, a, read, s.counter[n]);
      }
    }
  }

  void take(const State& s, int a, int read, int token) {
    int equal = 0;
    for (int n = 0; n < N; n++) equal += read >> n & 1 && s.tries[a].answer[n] == token;
    State x = s;
    x.tries[a].token = token;
    x.tries[a].read = read;
    if (back) {
      x.tries[a].phase = WRITING;
      emit(x, "", [&] { return text("%c writes %d back", 'A' + a, token); });
    }
    if (!back || (fast && equal >= QUORUM)) {
      emit(x, obtain(x, a), [&] { return text("%c obtains %d at once", 'A' + a, token); });
    }
  }
};

int main(int argc, char** argv) {
  read_options(argc, argv);
  Fence fence;
  // The masters are interchangeable, so only initial counters in descending order are needed.
  for (int i = 0; i <= fence.first; i++) {
    for (int j = 0; j <= i; j++) {
      for (int k = 0; k <= j; k++) {
        State s{};
        s.counter[0] = i;
        s.counter[1] = j;
        s.counter[2] = k;
        fence.add(s);
      }
    }
  }
  fence.run([&](const State& state) { fence.follow(state); });
}
