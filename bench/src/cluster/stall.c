// A library for LD_PRELOAD that simulates a disk that has stopped responding. Every sync of a process hangs while the
// file $STALL_DIR/stall-PID exists. As with a real disk, reads and writes that the page cache serves still succeed.

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void wait_while_stalled(void) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/stall-%d", getenv("STALL_DIR"), getpid());
    while (access(path, F_OK) == 0) usleep(10000);
}

int fsync(int fd) {
    wait_while_stalled();
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    wait_while_stalled();
    return syscall(SYS_fdatasync, fd);
}
