/* 64-bit Windows 10 and later. Sockets are kept as int: handles have 32 significant bits. */
#define FD_SETSIZE RL_MAX_WATCHES
#define WIN32_LEAN_AND_MEAN
#define NOGDI
#define NOMINMAX
#include <winsock2.h>
#include <ws2tcpip.h>

#include <afunix.h>
#include <bcrypt.h>
#include <process.h>

/* -- time -- */

/* Microsoft, "Acquiring high-resolution time stamps": the count includes standby and hibernation. */
static inline int64_t rl_clock_ns(void)
{
    LARGE_INTEGER count, rate;
    QueryPerformanceCounter(&count);
    QueryPerformanceFrequency(&rate);
    return count.QuadPart / rate.QuadPart * RL_SECOND
           + count.QuadPart % rate.QuadPart * RL_SECOND / rate.QuadPart;
}

/* Rounded down, since the shortest real sleep may take 16 ms. Sleep(0) yields. */
static inline void rl_nap(int64_t ns) { Sleep((DWORD)(ns / RL_MS)); }

/* -- threads -- */

#define rl_yield SwitchToThread

typedef SRWLOCK rl_mutex;
#define rl_mutex_init InitializeSRWLock
#define rl_mutex_lock AcquireSRWLockExclusive
#define rl_mutex_unlock ReleaseSRWLockExclusive

typedef CONDITION_VARIABLE rl_condition;
#define rl_condition_init InitializeConditionVariable
#define rl_condition_signal WakeConditionVariable

static inline void rl_condition_wait(rl_condition *condition, rl_mutex *mutex, int64_t ns)
{
    SleepConditionVariableSRW(condition, mutex, (DWORD)((ns + RL_MS - 1) / RL_MS), 0);
}

#include "semaphore_portable.h"

typedef struct {
    HANDLE handle;
    rl_job job;
} rl_thread;

static inline unsigned __stdcall rl_thread_main(void *job)
{
    ((rl_job *)job)->run(((rl_job *)job)->argument);
    return 0;
}

static inline int rl_thread_start(rl_thread *thread, void (*run)(void *), void *argument)
{
    thread->job = (rl_job){run, argument};
    thread->handle = (HANDLE)_beginthreadex(NULL, 0, rl_thread_main, &thread->job, 0, NULL);
    return thread->handle != NULL;
}

static inline void rl_thread_join(rl_thread *thread)
{
    WaitForSingleObject(thread->handle, INFINITE);
    CloseHandle(thread->handle);
}

#define rl_thread_id() 0
#define rl_thread_exists(id) 0

static inline int rl_random(void *to, size_t size)
{
    return BCryptGenRandom(NULL, (PUCHAR)to, (ULONG)size, BCRYPT_USE_SYSTEM_PREFERRED_RNG) == 0;
}

/* -- forks: stubs, because Windows cannot fork -- */

#define rl_at_fork(prepare, parent, child) ((void)(prepare), (void)(parent), (void)(child))
#define rl_page_wiped_on_fork() NULL

typedef SRWLOCK rl_rwlock;
#define rl_rwlock_init InitializeSRWLock
#define rl_rwlock_read AcquireSRWLockShared
#define rl_rwlock_end_read ReleaseSRWLockShared
#define rl_rwlock_try_write TryAcquireSRWLockExclusive
#define rl_rwlock_end_write ReleaseSRWLockExclusive

/* -- sockets -- */

#ifndef TCP_KEEPIDLE /* missing from older MinGW headers */
#define TCP_KEEPIDLE 3
#define TCP_KEEPCNT 16
#define TCP_KEEPINTVL 17
#endif

#define RL_WOULD_BLOCK WSAEWOULDBLOCK
#define RL_IN_PROGRESS WSAEWOULDBLOCK
#define RL_INTERRUPTED WSAEINTR
#define RL_TCP_KEEPIDLE TCP_KEEPIDLE
#define rl_last_error WSAGetLastError
#define rl_close closesocket
#define rl_send(fd, data, size) send(fd, data, (int)Py_MIN(size, INT_MAX), 0)
#define rl_receive(fd, data, size) recv(fd, data, (int)(size), 0)
#define rl_peek(fd, byte) recv(fd, byte, 1, MSG_PEEK)

static inline PyObject *rl_error_text(int error)
{
    wchar_t text[512];
    DWORD flags = FORMAT_MESSAGE_FROM_SYSTEM | FORMAT_MESSAGE_IGNORE_INSERTS;
    DWORD size = FormatMessageW(flags, NULL, error, 0, text, 512, NULL);
    while (size && (text[size - 1] <= L' ' || text[size - 1] == L'.'))
        size--;
    return size ? PyUnicode_FromWideChar(text, size) : PyUnicode_FromFormat("WinError %d", error);
}

static inline int rl_socket_of_type(int family, int type)
{
    u_long on = 1;
    SOCKET fd = WSASocketW(family, type, 0, NULL, 0, WSA_FLAG_OVERLAPPED | WSA_FLAG_NO_HANDLE_INHERIT);
    if (fd == INVALID_SOCKET)
        return -1;
    ioctlsocket(fd, FIONBIO, &on);
    return (int)fd;
}

#define rl_socket(family) rl_socket_of_type(family, SOCK_STREAM)

/* Both ends are one UDP socket. It is connected to itself, so it accepts no other sender. */
static inline int rl_socket_pair(int ends[2])
{
    struct sockaddr_in loopback = {.sin_family = AF_INET};
    struct sockaddr *address = (struct sockaddr *)&loopback;
    int size = sizeof loopback, fd = rl_socket_of_type(AF_INET, SOCK_DGRAM);
    if (fd < 0)
        return WSAGetLastError();
    loopback.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    if (bind(fd, address, size) || getsockname(fd, address, &size) || connect(fd, address, size)) {
        int error = WSAGetLastError();
        closesocket(fd);
        return error;
    }
    ends[0] = ends[1] = fd;
    return 0;
}

/* Uses select, because WSAPoll misses failed connects on older versions of Windows 10. */
static inline int rl_poll(rl_watch *watches, int count, int ms)
{
    struct timeval limit = {ms / 1000, ms % 1000 * 1000};
    fd_set readable, writable, failed;
    int found;
    FD_ZERO(&readable);
    FD_ZERO(&writable);
    FD_ZERO(&failed);
    for (int i = 0; i < count; i++) {
        SOCKET fd = watches[i].fd;
        if (watches[i].wanted & RL_READ)
            FD_SET(fd, &readable);
        if (watches[i].wanted & ~RL_READ)
            FD_SET(fd, &writable);
        if (watches[i].wanted & RL_CONNECT)
            FD_SET(fd, &failed);
    }
    found = select(0, &readable, &writable, &failed, &limit);
    for (int i = 0; found > 0 && i < count; i++) {
        SOCKET fd = watches[i].fd;
        watches[i].ready = (FD_ISSET(fd, &readable) || FD_ISSET(fd, &failed) ? RL_READ : 0)
                           | (FD_ISSET(fd, &writable) ? RL_WRITE : 0);
    }
    return found;
}
