/* An LD_PRELOAD library that shifts the wall clock. The file KVS_SKEW_FILE contains the offset in
   milliseconds as a 64-bit integer, and is memory-mapped so that changes apply immediately. As
   with a real clock jump, monotonic time is unaffected. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *skew;

__attribute__((constructor)) static void map_skew(void) {
    const char *name = getenv("KVS_SKEW_FILE");
    int file = name ? open(name, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *at = mmap(NULL, sizeof *skew, PROT_READ, MAP_SHARED, file, 0);
    if (at != MAP_FAILED) skew = at;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *out) {
    int status = (int)syscall(SYS_clock_gettime, clock, out);
    if (status != 0 || clock != CLOCK_REALTIME || skew == NULL) return status;
    /* Use milliseconds, because 64-bit nanoseconds overflow in 2262. */
    int64_t millis = out->tv_sec * 1000LL + out->tv_nsec / 1000000 + *skew;
    out->tv_sec = millis / 1000;
    out->tv_nsec = millis % 1000 * 1000000 + out->tv_nsec % 1000000;
    return status;
}
