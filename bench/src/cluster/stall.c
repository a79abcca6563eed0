// A library for LD_PRELOAD that simulates a disk that has stopped responding. File operations of a process hang while
// the file $STALL_DIR/stall-PID exists.
//
// If that file is empty, every sync hangs. As with a real disk, reads and writes that the page cache serves still
// succeed. Otherwise it has an operation, `sync` or `read`, and a part of the paths for which that operation hangs, as
// in `sync .sst`. The first operation that hangs creates the file $STALL_DIR/hit-PID.

#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static void control_path(char path[PATH_MAX], const char *name) {
    snprintf(path, PATH_MAX, "%s/%s-%d", getenv("STALL_DIR"), name, getpid());
}

static int is_selected(const char *control, const char *operation, int fd) {
    char wanted[16] = "sync", part[256] = "", link[32], path[PATH_MAX] = "";
    FILE *file = fopen(control, "r");
    if (!file) return 0;
    (void)!fscanf(file, "%15s %255s", wanted, part);
    fclose(file);
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    (void)!readlink(link, path, sizeof path - 1);
    return strcmp(wanted, operation) == 0 && strstr(path, part);
}

static void wait_while_stalled(const char *operation, int fd) {
    char control[PATH_MAX], hit[PATH_MAX];
    control_path(control, "stall");
    if (!is_selected(control, operation, fd)) return;
    control_path(hit, "hit");
    close(creat(hit, 0600));
    while (access(control, F_OK) == 0) usleep(50000);
}

int fsync(int fd) {
    wait_while_stalled("sync", fd);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    wait_while_stalled("sync", fd);
    return syscall(SYS_fdatasync, fd);
}

ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) {
    wait_while_stalled("read", fd);
    return syscall(SYS_pread64, fd, buffer, count, offset);
}

ssize_t pread(int fd, void *buffer, size_t count, off_t offset) {
    return pread64(fd, buffer, count, offset);
}
