// The file through which mod.rs sets a member's faults, and learns that they are in force.
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

enum { SOUND, HUNG, HUNG_IN_SNAPSHOT, FULL };

typedef volatile struct {
    int32_t disk, sync_ms, clock_percent; // written by the test
    int32_t hung_calls, clock_loaded;     // read by the test
} Control;

static void require(int holds, const char *what) {
    if (holds) return;
    perror(what);
    _exit(125);
}

static Control *open_control(void) {
    int file = open(getenv("FAULT_CONTROL"), O_RDWR);
    void *control = mmap(NULL, sizeof(Control), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    require(control != MAP_FAILED, "FAULT_CONTROL");
    close(file);
    return control;
}
