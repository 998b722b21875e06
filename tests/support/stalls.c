/* An LD_PRELOAD library that makes a node's disk slow, or stops it. The test controls it through a
   shared, memory-mapped file. See stalls.rs for the setup. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Keep this layout in sync with tests/support/stalls.rs. */
struct control {
    _Atomic uint64_t read_micros; /* added to each read of a data file */
    _Atomic uint64_t holds_reads; /* those reads wait while this is set */
    _Atomic uint64_t holds_syncs; /* all syncs wait while this is set */
    _Atomic uint64_t held;        /* calls that are waiting */
};

static struct control *control;

__attribute__((constructor)) static void open_control(void) {
    const char *name = getenv("KVS_STALLS_CONTROL");
    int file = name ? open(name, O_RDWR | O_CLOEXEC) : -1;
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (control == MAP_FAILED) abort();
    close(file);
}

static int is_data(int file) {
    char link[64], path[4097] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    const char *end = readlink(link, path, sizeof path - 1) > 0 ? strrchr(path, '.') : NULL;
    return end && (strcmp(end, ".sst") == 0 || strcmp(end, ".blob") == 0);
}

static void wait_while(_Atomic uint64_t *holds) {
    if (!*holds) return;
    control->held++;
    while (*holds) usleep(10000);
    control->held--;
}

ssize_t pread64(int file, void *bytes, size_t length, off64_t at) {
    if (control && (control->read_micros || control->holds_reads) && is_data(file)) {
        usleep(control->read_micros);
        wait_while(&control->holds_reads);
    }
    return syscall(SYS_pread64, file, bytes, length, at);
}

ssize_t pread(int file, void *bytes, size_t length, off_t at) {
    return pread64(file, bytes, length, at);
}

int fdatasync(int file) {
    wait_while(&control->holds_syncs);
    return (int)syscall(SYS_fdatasync, file);
}
