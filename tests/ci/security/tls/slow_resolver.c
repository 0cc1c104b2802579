/* Preloaded into nodes and the CLI: every name resolves to 127.0.0.1, after RESOLVER_SECONDS. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints,
                struct addrinfo **result) {
    (void)name;
    const char *seconds = getenv("RESOLVER_SECONDS");
    if (seconds) sleep(atoi(seconds));
    __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
    return next("127.0.0.1", service, hints, result);
}
