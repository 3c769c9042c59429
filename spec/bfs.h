// Exact breadth-first search through all states of a model: whole states are stored and compared.
#pragma once
#include <cctype>
#include <cstdarg>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <string>
#include <vector>
using std::string;

// `name=value` on the command line; a name alone has the value 1.
static std::map<string, int> options;

static void read_options(int count, char** words) {
  for (int i = 1; i < count; i++) {
    string word = words[i];
    size_t sign = word.find('=');
    options[word.substr(0, sign)] = sign == string::npos ? 1 : atoi(word.c_str() + sign + 1);
  }
}

static int option(const char* name, int otherwise) {
  auto found = options.find(name);
  return found == options.end() ? otherwise : found->second;
}

static string text(const char* format, ...) {
  char buffer[512];
  va_list values;
  va_start(values, format);
  vsnprintf(buffer, sizeof buffer, format, values);
  va_end(values);
  return buffer;
}

static int count(int bits) { return __builtin_popcount(bits); }

// `State` must consist of bytes only: states are compared with memcmp, so they cannot have padding.
// A model adds its initial states, and passes `run` a function that emits a state's successors.
template <class State>
struct Search {
  static constexpr uint32_t NONE = UINT32_MAX;
  std::vector<State> states;
  // `table` is a hash table. Each slot holds an index into `states` plus 1, or 0 if it is empty.
  std::vector<uint32_t> parents, table = std::vector<uint32_t>(1 << 20);
  // For each violated property: the index of the preceding state, and the step that violated it.
  std::map<string, std::pair<uint32_t, string>> broken;
  uint32_t current = NONE;
  // While printing a trace: the successor whose step label is needed.
  const State* wanted = nullptr;
  string step;

  static uint64_t hash(const State& state) {
    auto* bytes = reinterpret_cast<const uint8_t*>(&state);
    uint64_t h = 1469598103934665603u;
    size_t i = 0;
    for (; i + 8 <= sizeof(State); i += 8) {
      uint64_t word;
      memcpy(&word, bytes + i, 8);
      h = (h ^ word) * 0x9E3779B97F4A7C15u;
      h ^= h >> 29;
    }
    for (; i < sizeof(State); i++) h = (h ^ bytes[i]) * 1099511628211u;
    h = (h ^ h >> 32) * 0xD6E8FEB86659FD93u;
    return h ^ h >> 32;
  }

  // Returns the hash table slot that holds this state, or the empty slot where it belongs.
  uint32_t& find(const State& state) {
    size_t mask = table.size() - 1, at = hash(state) & mask;
    while (table[at] && memcmp(&states[table[at] - 1], &state, sizeof state)) at = (at + 1) & mask;
    return table[at];
  }

  void add(const State& state) {
    if (states.size() * 10 >= table.size() * 7) {
      table.assign(table.size() * 2, 0);
      for (size_t i = 0; i < states.size(); i++) find(states[i]) = i + 1;
    }
    uint32_t& place = find(state);
    if (place) return;
    states.push_back(state);
    parents.push_back(current);
    place = states.size();
  }

  // Adds a successor of the current state. `label()` describes the step that leads to it.
  // `violated` lists the properties that the step violates, each followed by "|".
  template <class Label>
  void emit(const State& state, const string& violated, Label label) {
    if (wanted) {
      if (step.empty() && !memcmp(&state, wanted, sizeof state)) step = label();
      return;
    }
    for (size_t i = 0, end; i < violated.size(); i = end + 1) {
      end = violated.find('|', i);
      string name = violated.substr(i, end - i);
      if (options.count(name) && !broken.count(name)) broken[name] = {current, label()};
    }
    add(state);
  }

  template <class Follow>
  void tell(uint32_t state, Follow follow) {
    if (parents[state] == NONE) return;
    tell(parents[state], follow);
    wanted = &states[state];
    step.clear();
    follow(states[parents[state]]);
    wanted = nullptr;
    printf("    %s\n", step.c_str());
  }

  // Checks the properties named in capitals on the command line. Stops when all of them are
  // violated, when all states are explored, or after `lim` million states.
  template <class Follow>
  void run(Follow follow) {
    size_t limit = option("lim", 100) * 1000000ul, asked = 0;
    for (auto& [name, value] : options) asked += isupper(name[0]) != 0;
    for (current = 0; current < states.size() && states.size() <= limit; current++) {
      if (broken.size() == asked) break;
      State state = states[current];  // copied, because `states` reallocates as it grows
      follow(state);
    }
    bool all = current == states.size();
    printf("%zu states\n", states.size());
    for (auto& [name, value] : options) {
      if (!isupper(name[0])) continue;
      auto found = broken.find(name);
      bool fails = found != broken.end();
      printf("%s %s\n", name.c_str(), fails ? "fails" : all ? "holds" : "undecided");
      if (!fails) continue;
      tell(found->second.first, follow);
      printf("    %s\n", found->second.second.c_str());
    }
  }
};
