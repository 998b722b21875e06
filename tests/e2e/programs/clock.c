/* An LD_PRELOAD library that gives a program the monotonic clock that `SlowClock` in callers.py
   describes. Wall clocks are unaffected. */
#define _GNU_SOURCE
#include <stdint.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define NANOS_PER_SECOND 1000000000LL
#define SLOWDOWN 20

int clock_gettime(clockid_t clock, struct timespec *out) {
    int status = (int)syscall(SYS_clock_gettime, clock, out);
    if (status != 0 || (clock != CLOCK_MONOTONIC && clock != CLOCK_MONOTONIC_COARSE)) return status;
    struct stat file;
    if (stat(getenv("SLOW_CLOCK"), &file) != 0) abort();
    int64_t nanos = (out->tv_sec * NANOS_PER_SECOND + out->tv_nsec) / SLOWDOWN;
    out->tv_sec = nanos / NANOS_PER_SECOND + file.st_size;
    out->tv_nsec = nanos % NANOS_PER_SECOND;
    return 0;
}
