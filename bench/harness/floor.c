/* The baseline ("floor") of the benchmarks: a minimal C client that shows the rate which the servers allow.
 * It is not a usable lock client, because it counts replies without parsing them.
 *
 *   cc -O2 -o floor floor.c
 *   floor textbook|coalescing SECONDS BATCH PORT|/SOCKET/PATH...
 *   floor textbook|coalescing - BATCH PORT|/SOCKET/PATH...
 *
 * Like redlock_fast, it sends each command to all masters, and waits only for a majority's replies.
 * One pair = SET NX PX on every master, then EVALSHA compare-and-delete on every master. BATCH pairs go together.
 * textbook: one EVALSHA per key. coalescing: one per CHUNK keys, with a token and a result for each key.
 *
 * stdout: pairs_per_s p50_us p99_us cpu_us_per_pair      (p50, p99: one batch of pairs; cpu: user + system, this process)
 *
 * `-` for SECONDS is for pytest-benchmark. For each number on stdin, the program runs that many batches, and prints
 * the seconds of each on a line. It exits at the end of stdin.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

#define MAX_MASTERS 16
#define MAX_SAMPLES 4000000
#define WARM_UP 30
#define POLL_MS 5000
#define COMMAND_MAX 256 /* one encoded command, with room to spare */
#define KEY_LEN 18      /* "fl:PID:COUNTER" with 7 digits each; measure.py makes keys of the same length */
#define TOKEN "0123456789abcdef0123456789abcdef01234567"
#define LUA "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end"
#define CHUNK 100
/* Releases many keys. It replies with one line, a digit for each key, because this client counts lines as replies. */
#define LUA_MANY                                                                                   \
    "local v,d,r,n=redis.call('mget',unpack(KEYS)),{},{},0 "                                       \
    "for i=1,#KEYS do if v[i]==ARGV[i] then n=n+1 d[n]=KEYS[i] r[i]='1' else r[i]='0' end end "    \
    "if n>0 then redis.call('del',unpack(d)) end return {ok=table.concat(r)}"

static int fd[MAX_MASTERS], n_masters, quorum;
static int chunk;              /* keys per EVALSHA */
static long owed[MAX_MASTERS]; /* per master: unread replies, including those to earlier batches */
static char sha[41];           /* the release script's SHA-1, from SCRIPT LOAD */

static void die(const char *what) {
    perror(what);
    exit(2);
}

static void fail(const char *what) {
    fprintf(stderr, "floor: %s\n", what);
    exit(2);
}

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + t.tv_nsec * 1e-9;
}

static double cpu_seconds(void) {
    struct rusage u;
    getrusage(RUSAGE_SELF, &u);
    return u.ru_utime.tv_sec + u.ru_stime.tv_sec + (u.ru_utime.tv_usec + u.ru_stime.tv_usec) * 1e-6;
}

static int ascending(const void *a, const void *b) {
    double x = *(const double *)a, y = *(const double *)b;
    return (x > y) - (x < y);
}

/* Connect to a port of 127.0.0.1, or to the path of a unix socket. */
static int dial(const char *where) {
    int f, one = 1;
    if (where[0] == '/') {
        struct sockaddr_un a = {.sun_family = AF_UNIX};
        if (strlen(where) >= sizeof a.sun_path) fail("socket path too long");
        strcpy(a.sun_path, where);
        if ((f = socket(AF_UNIX, SOCK_STREAM, 0)) < 0) die("socket");
        if (connect(f, (void *)&a, sizeof a)) die("connect");
    } else {
        struct sockaddr_in a = {.sin_family = AF_INET, .sin_port = htons(atoi(where))};
        a.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
        if ((f = socket(AF_INET, SOCK_STREAM, 0)) < 0) die("socket");
        if (connect(f, (void *)&a, sizeof a)) die("connect");
        setsockopt(f, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
    }
    return f;
}

/* `out` and `in` act like send and recv; they block (`wait`) only in the set-up. */
static ssize_t out(int i, const char *bytes, size_t len, int wait) {
    return send(fd[i], bytes, len, MSG_NOSIGNAL | (wait ? 0 : MSG_DONTWAIT));
}

static ssize_t in(int i, char *bytes, size_t room, int wait) {
    ssize_t r = recv(fd[i], bytes, room, wait ? 0 : MSG_DONTWAIT);
    if (r == 0) fail("a master closed the connection");
    return r;
}

/* Send one command, blocking, and read until the reply ends with a line end. Set-up only. */
static void ask(int i, const char *command, size_t len, char *reply, size_t room) {
    size_t got = 0;
    if (out(i, command, len, 1) != (ssize_t)len) die("send");
    do {
        ssize_t r = in(i, reply + got, room - 1 - got, 1);
        if (r <= 0) die("recv");
        got += r;
    } while (reply[got - 1] != '\n' && got < room - 1);
    reply[got] = 0;
}

static int put_set(char *to, const char *key) {
    return sprintf(to, "*6\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$40\r\n%s\r\n$2\r\nNX\r\n$2\r\nPX\r\n$5\r\n10000\r\n",
                   KEY_LEN, key, TOKEN);
}

/* Keys contain the pid, so that they cannot collide with those left by an earlier process. */
static void put_key(char key[KEY_LEN + 1], long k) {
    snprintf(key, KEY_LEN + 1, "fl:%07lu:%07lu", (unsigned long)getpid() % 10000000, (unsigned long)k % 10000000);
}

/* One EVALSHA that releases `count` keys, numbered from `first`. */
static int put_delete(char *to, long first, int count) {
    char key[KEY_LEN + 1];
    int len = sprintf(to, "*%d\r\n$7\r\nEVALSHA\r\n$40\r\n%s\r\n$%d\r\n%d\r\n", 3 + 2 * count, sha,
                      snprintf(NULL, 0, "%d", count), count);
    for (int k = 0; k < count; k++) {
        put_key(key, first + k);
        len += sprintf(to + len, "$%d\r\n%s\r\n", KEY_LEN, key);
    }
    for (int k = 0; k < count; k++) len += sprintf(to + len, "$40\r\n%s\r\n", TOKEN);
    return len;
}

/* Load the script and check once that SET and the release succeed, since later replies are only counted. */
static void set_up(int i) {
    char command[512], reply[512], key[KEY_LEN + 1];
    const char *lua = chunk > 1 ? LUA_MANY : LUA;
    int len = sprintf(command, "*3\r\n$6\r\nSCRIPT\r\n$4\r\nLOAD\r\n$%zu\r\n%s\r\n", strlen(lua), lua);
    ask(i, command, len, reply, sizeof reply);
    if (strncmp(reply, "$40\r\n", 5) || strlen(reply) != 47) fail("SCRIPT LOAD was refused");
    memcpy(sha, reply + 5, 40);
    put_key(key, 0);
    ask(i, command, put_set(command, key), reply, sizeof reply);
    if (strcmp(reply, "+OK\r\n")) fail("SET was refused");
    ask(i, command, put_delete(command, 0, 1), reply, sizeof reply);
    if (strcmp(reply, chunk > 1 ? "+1\r\n" : ":1\r\n")) fail("compare-and-delete found no key");
}

/* Read and count master i's replies. Each reply to SET or EVALSHA is one line, so count '\n'. */
static void take(int i) {
    static char bytes[1 << 18];
    ssize_t r = in(i, bytes, sizeof bytes, 0);
    if (r < 0 && errno != EAGAIN) die("recv");
    for (ssize_t q = 0; q < r; q++)
        if (bytes[q] == '\n') owed[i]--;
}

/* Send without blocking, and return the number of bytes sent. The rest waits for POLLOUT. */
static size_t give(int i, const char *bytes, size_t len) {
    ssize_t w = out(i, bytes, len, 0);
    if (w < 0 && errno != EAGAIN) die("send");
    return w < 0 ? 0 : w;
}

/* Send `count` encoded commands to every master. Returns when a majority has no reply outstanding. */
static void round_trip(const char *commands, size_t len, long count) {
    size_t sent[MAX_MASTERS];
    struct pollfd p[MAX_MASTERS];
    int who[MAX_MASTERS], done[MAX_MASTERS] = {0}, ready = 0;

    for (int i = 0; i < n_masters; i++) {
        owed[i] += count;
        sent[i] = give(i, commands, len);
    }
    for (;;) {
        int asked = 0, unsent = 0;
        for (int i = 0; i < n_masters; i++) {
            int more = sent[i] < len;
            unsent += more;
            if (more || !done[i]) {
                p[asked] = (struct pollfd){fd[i], (short)((done[i] ? 0 : POLLIN) | (more ? POLLOUT : 0)), 0};
                who[asked++] = i;
            }
        }
        if (ready >= quorum && !unsent) return;
        int hot = poll(p, asked, POLL_MS);
        if (hot < 0 && errno == EINTR) continue;
        if (hot < 0) die("poll");
        if (hot == 0) fail("no master moved for 5 s");
        for (int j = 0; j < asked; j++) {
            int i = who[j];
            if (p[j].revents & POLLOUT) sent[i] += give(i, commands + sent[i], len - sent[i]);
            if (p[j].revents & (POLLIN | POLLERR | POLLHUP)) {
                take(i);
                if (!owed[i] && !done[i]) {
                    done[i] = 1;
                    ready++;
                }
            }
        }
    }
}

/* After the measurement: read all outstanding replies, so that closing the connection discards no delete. */
static void drain(void) {
    for (int i = 0; i < n_masters; i++)
        while (owed[i]) {
            struct pollfd p = {fd[i], POLLIN, 0};
            if (poll(&p, 1, POLL_MS) <= 0) fail("stragglers did not come within 5 s");
            take(i);
        }
}

static double timed_batch(const char *acquire, size_t acquire_len, const char *release, size_t release_len, long batch) {
    double began = now();
    round_trip(acquire, acquire_len, batch);
    round_trip(release, release_len, (batch + chunk - 1) / chunk);
    return now() - began;
}

int main(int argc, char **argv) {
    if (argc < 5 || (strcmp(argv[1], "textbook") && strcmp(argv[1], "coalescing"))) {
        fprintf(stderr, "usage: floor textbook|coalescing SECONDS|- BATCH PORT|/SOCKET/PATH...\n");
        return 2;
    }
    chunk = strcmp(argv[1], "textbook") ? CHUNK : 1;
    double seconds = atof(argv[2]);
    long batch = atol(argv[3]);
    n_masters = argc - 4;
    quorum = n_masters / 2 + 1;
    if (n_masters > MAX_MASTERS) fail("at most 16 masters");
    if (batch < 1 || batch > 1000000) fail("BATCH must be 1 to 1000000");

    for (int i = 0; i < n_masters; i++) {
        fd[i] = dial(argv[4 + i]);
        set_up(i);
    }

    char *acquire = malloc(batch * COMMAND_MAX), *release = malloc(batch * COMMAND_MAX);
    double *took = malloc(MAX_SAMPLES * sizeof *took);
    if (!acquire || !release || !took) die("malloc");
    size_t acquire_len = 0, release_len = 0, n = 0;
    for (long k = 0; k < batch; k++) {
        char key[KEY_LEN + 1];
        put_key(key, k);
        acquire_len += put_set(acquire + acquire_len, key);
        if (k % chunk == 0) release_len += put_delete(release + release_len, k, batch - k < chunk ? batch - k : chunk);
    }

    for (int i = 0; i < (batch > 100 ? 3 : WARM_UP); i++) timed_batch(acquire, acquire_len, release, release_len, batch);
    if (!strcmp(argv[2], "-")) {
        for (long told; scanf("%ld", &told) == 1; fflush(stdout))
            while (told-- > 0) printf("%.9f\n", timed_batch(acquire, acquire_len, release, release_len, batch));
        drain();
        return 0;
    }
    double cpu = cpu_seconds(), start = now();
    while (n < MAX_SAMPLES && (!n || now() - start < seconds))
        took[n++] = timed_batch(acquire, acquire_len, release, release_len, batch);
    double elapsed = now() - start;
    cpu = cpu_seconds() - cpu;

    drain();
    qsort(took, n, sizeof *took, ascending);
    printf("%.0f %.1f %.1f %.2f\n", n * (double)batch / elapsed, took[n / 2] * 1e6, took[(size_t)(n * .99)] * 1e6,
           cpu / n / batch * 1e6);
    return 0;
}
