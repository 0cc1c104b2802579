/* A library for LD_PRELOAD: every name resolves to RESOLVER_ADDRESSES, after RESOLVER_SECONDS. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints,
                struct addrinfo **result) {
    (void)name;
    sleep(atoi(getenv("RESOLVER_SECONDS")));
    __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
    char *rest = strdupa(getenv("RESOLVER_ADDRESSES"));
    while (rest) {
        int error = next(strsep(&rest, ","), service, hints, result);
        if (error) return error;
        /* glibc frees a list entry by entry, so lists can be joined. */
        while (*result) result = &(*result)->ai_next;
    }
    return 0;
}
