/* Shifts the wall clock of the process that it is loaded into (LD_PRELOAD) by the milliseconds that
   stand, as an integer of 8 bytes, in the file that KVS_SKEW_FILE names. The file is mapped, so
   that a step takes effect at once. Monotonic time is left alone, as by a step of a real clock. */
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
    /* in milliseconds, because 64 bits of nanoseconds end in 2262 */
    int64_t millis = out->tv_sec * 1000LL + out->tv_nsec / 1000000 + *skew;
    out->tv_sec = millis / 1000;
    out->tv_nsec = millis % 1000 * 1000000 + out->tv_nsec % 1000000;
    return status;
}
