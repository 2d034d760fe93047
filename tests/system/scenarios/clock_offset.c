/* Shifts the time of day of all processes that preload this library, to simulate a host with a wrong clock.
 *
 * Time namespaces do not change CLOCK_REALTIME, and the machine's own clock would affect all hosts. An offset in
 * kernel/clock.py would not affect PostgreSQL and the signatures of the object store clients; this library does.
 * OFFSET_FILE names a file of 8 bytes with the offset in seconds. The file is mapped, so a change applies
 * immediately. Its name is compiled in, because Threefold starts PostgreSQL with few environment variables.
 * CLOCK_MONOTONIC is not changed.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *offset;

__attribute__((constructor)) static void find(void)
{
    int file = open(OFFSET_FILE, O_RDONLY);
    if (file < 0)
        return;
    void *at = mmap(NULL, 8, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (at != MAP_FAILED)
        offset = at;
}

static int64_t current_offset(void) { return offset ? *offset : 0; }

int clock_gettime(clockid_t clock, struct timespec *at)
{
    static int (*real)(clockid_t, struct timespec *);
    if (!real)
        real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int answer = real(clock, at);
    if (answer == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        at->tv_sec += current_offset();
    return answer;
}

int gettimeofday(struct timeval *at, void *zone)
{
    static int (*real)(struct timeval *, void *);
    if (!real)
        real = (int (*)(struct timeval *, void *))dlsym(RTLD_NEXT, "gettimeofday");
    int answer = real(at, zone);
    if (answer == 0 && at)
        at->tv_sec += current_offset();
    return answer;
}

time_t time(time_t *at)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (at)
        *at = now.tv_sec;
    return now.tv_sec;
}
