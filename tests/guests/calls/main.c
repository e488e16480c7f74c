#include "case.h"

static void part(const char *name, void (*run)(void)) {
    printf("--- %s\n", name);
    run();
    fflush(stdout);
}

int main(int count, char **arguments) {
    // The working directory must be empty, because the following cases create files there.
    if (count != 2 || chdir(arguments[1])) return 2;
    umask(022);
    // Buffer lines only, so that earlier output is not lost in a crash.
    setvbuf(stdout, 0, _IOLBF, BUFSIZ);
    part("files", files);
    part("directories", directories);
    part("names", names);
    part("sharing", sharing);
    part("transfers", transfers);
    part("fairness", fairness);
    part("descriptors", descriptors);
    part("waiting", waiting);
    part("memory", memory);
    part("mappings", mappings);
    part("processes", processes);
    part("credentials", credentials);
    part("families", families);
    part("timers", timers);
    part("ipc", ipc);
    part("signals", signals);
    part("sockets", sockets);
    part("network", network);
    part("times", times);
    part("terminals", terminals);
    part("filters", filters);
    part("corners", corners);
    part("all options", all_options);
    return 0;
}
