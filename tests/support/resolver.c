// Preloaded to replace the name server. `slow-N.localhost` is 127.0.0.1 after N milliseconds, and
// `two.localhost` is 127.0.0.2 and then 127.0.0.1.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints,
                struct addrinfo **list) {
    __typeof__(getaddrinfo) *resolve = dlsym(RTLD_NEXT, "getaddrinfo");
    unsigned delay_ms;
    if (name && sscanf(name, "slow-%u.localhost", &delay_ms) == 1) {
        usleep(1000 * delay_ms);
        return resolve("127.0.0.1", service, hints, list);
    }
    if (name && strcmp(name, "two.localhost") == 0) {
        int error = resolve("127.0.0.2", service, hints, list);
        if (error) return error;
        while (*list) list = &(*list)->ai_next;
        return resolve("127.0.0.1", service, hints, list);
    }
    return resolve(name, service, hints, list);
}
