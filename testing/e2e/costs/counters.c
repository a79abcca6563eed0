// Counts the bytes that a process copies with libc, and its clock reads. Load it with LD_PRELOAD. The counters are in
// the file $COUNTERS_FILE, which several processes can share. Copies that the compiler has inlined are not counted.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>

static struct counters {
    _Atomic uint64_t copied_bytes, clock_reads;
} before_start, *counters = &before_start;

__attribute__((constructor)) static void map_counters(void) {
    int file = open(getenv("COUNTERS_FILE"), O_RDWR);
    void *mapped = mmap(NULL, sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    counters = mapped;
}

void *memmove(void *to, const void *from, size_t length) {
    static void *(*_Atomic next)(void *, const void *, size_t);
    if (!next) next = dlsym(RTLD_NEXT, "memmove");
    counters->copied_bytes += length;
    return next(to, from, length);
}

void *memcpy(void *to, const void *from, size_t length) __attribute__((alias("memmove")));

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*_Atomic next)(clockid_t, struct timespec *);
    if (!next) next = dlsym(RTLD_NEXT, "clock_gettime");
    counters->clock_reads++;
    return next(clock, time);
}
