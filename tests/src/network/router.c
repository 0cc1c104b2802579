// Slow, distant and lossy links between network namespaces, without netem. It is used by router.rs
// and by bench/parts/network.py.
//
// `router COUNT` creates the sites 0 to COUNT - 1, and prints the paths of their namespaces on one
// line. Site S has the address 10.98.S.1 on a TUN device, which is its only way out. The namespaces
// have no names, so each disappears when the router and the processes in it have exited.
//
// Each input line is a command for one direction of a link, and gets one line in response:
//
//   set FROM TO DELAY_US LOSS BITS_PER_SECOND BUFFER_BYTES PACKET_BYTES_MAX
//   get FROM TO
//
// Both respond with the bytes delivered so far, including IP headers. LOSS is a probability. A rate
// or a packet size of 0 is unlimited. The router exits when its input is closed.
//
// The link from a site to itself is its uplink, whose rate and buffer all its packets share.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <netinet/ip.h>
#include <poll.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/queue.h>
#include <sys/resource.h>
#include <time.h>
#include <unistd.h>

#define SITES_MAX 16
#define SECOND_NS 1000000000LL
// Jumbo frames reduce the processor time that the router takes from the nodes.
#define MTU 9000
// Long enough that the kernel drops nothing while the router waits for a processor.
#define DEVICE_QUEUE_PACKETS 8192

struct packet {
    STAILQ_ENTRY(packet) queue;
    int64_t arrival_ns;
    size_t length;
    union {
        struct iphdr header;
        char data[MTU];
    };
};

struct shape {
    double delay_us, loss, bits_per_second, buffer_bytes, packet_bytes_max;
};

struct link {
    struct shape shape;
    // The bytes that were waiting for transmission at `drained_ns`.
    double backlog_bytes;
    int64_t drained_ns;
    unsigned long long delivered_bytes;
    STAILQ_HEAD(, packet) in_flight;
};

static unsigned sites;
static struct link links[SITES_MAX][SITES_MAX];
// The device of each site, followed by the standard input.
static struct pollfd inputs[SITES_MAX + 1];

static int check(int result, const char *what) {
    if (result < 0) err(1, "%s", what);
    return result;
}

static int64_t clock_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * SECOND_NS + time.tv_nsec;
}

static in_addr_t address_of(unsigned site) { return htonl(10 << 24 | 98 << 16 | site << 8 | 1); }

// Returns a descriptor of the new namespace. The router stays in it, but needs no network itself.
static int create_site(unsigned site) {
    check(unshare(CLONE_NEWNET), "create a network namespace");
    int device = check(open("/dev/net/tun", O_RDWR | O_NONBLOCK), "open /dev/net/tun");
    struct ifreq request = {.ifr_name = "wan", .ifr_flags = IFF_TUN | IFF_NO_PI};
    check(ioctl(device, TUNSETIFF, &request), "create a TUN device");
    inputs[site] = (struct pollfd){.fd = device, .events = POLLIN};

    int control = check(socket(AF_INET, SOCK_DGRAM, 0), "open a socket");
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {address_of(site)}};
    memcpy(&request.ifr_addr, &address, sizeof address);
    check(ioctl(control, SIOCSIFADDR, &request), "set the address");
    address.sin_addr.s_addr = inet_addr("255.255.0.0");
    memcpy(&request.ifr_netmask, &address, sizeof address);
    check(ioctl(control, SIOCSIFNETMASK, &request), "set the netmask");
    request.ifr_mtu = MTU;
    check(ioctl(control, SIOCSIFMTU, &request), "set the MTU");
    request.ifr_qlen = DEVICE_QUEUE_PACKETS;
    check(ioctl(control, SIOCSIFTXQLEN, &request), "set the queue length");
    request.ifr_flags = IFF_UP;
    check(ioctl(control, SIOCSIFFLAGS, &request), "enable the device");
    request = (struct ifreq){.ifr_name = "lo", .ifr_flags = IFF_UP};
    check(ioctl(control, SIOCSIFFLAGS, &request), "enable loopback");
    close(control);
    return check(open("/proc/self/ns/net", O_RDONLY), "open the namespace");
}

// Adds a packet to a link's buffer, and its wait to `transit_ns`. Returns 0 if the buffer is full.
static int buffer(struct link *link, size_t length, int64_t now, double *transit_ns) {
    double bytes_per_ns = link->shape.bits_per_second / 8 / SECOND_NS;
    if (bytes_per_ns == 0) return 1;
    double waiting = link->backlog_bytes - (now - link->drained_ns) * bytes_per_ns;
    if (waiting > link->shape.buffer_bytes) return 0;
    link->backlog_bytes = (waiting > 0 ? waiting : 0) + length;
    link->drained_ns = now;
    *transit_ns += link->backlog_bytes / bytes_per_ns;
    return 1;
}

// Queues a packet, or returns 0 if the link drops it. Like a switch port with a small MTU, a link
// does not report an oversized packet to its sender.
static int transmit(unsigned from, unsigned to, struct packet *packet) {
    struct link *link = &links[from][to];
    const struct shape *shape = &link->shape;
    if (shape->packet_bytes_max > 0 && packet->length > shape->packet_bytes_max) return 0;
    if (drand48() < shape->loss) return 0;
    int64_t now = clock_ns();
    double transit_ns = shape->delay_us * 1000;
    if (!buffer(&links[from][from], packet->length, now, &transit_ns)) return 0;
    if (!buffer(link, packet->length, now, &transit_ns)) return 0;
    packet->arrival_ns = now + (int64_t)transit_ns;
    STAILQ_INSERT_TAIL(&link->in_flight, packet, queue);
    return 1;
}

// Reads only one packet, so that a busy site delays neither other sites nor deliveries.
static void receive(unsigned from) {
    struct packet *packet = malloc(sizeof *packet);
    if (!packet) err(1, "allocate a packet");
    ssize_t length = read(inputs[from].fd, packet->data, MTU);
    if (length >= (ssize_t)sizeof packet->header && packet->header.version == 4) {
        packet->length = length;
        for (unsigned to = 0; to < sites; to++)
            if (packet->header.daddr == address_of(to) && transmit(from, to, packet)) return;
    }
    free(packet);
}

// Delivers the packets that have arrived, and returns the time until the next arrival.
static struct timespec deliver(void) {
    int64_t now = clock_ns(), next = now + SECOND_NS;
    for (unsigned from = 0; from < sites; from++) {
        for (unsigned to = 0; to < sites; to++) {
            struct link *link = &links[from][to];
            struct packet *packet;
            while ((packet = STAILQ_FIRST(&link->in_flight)) && packet->arrival_ns <= now) {
                if (write(inputs[to].fd, packet->data, packet->length) > 0)
                    link->delivered_bytes += packet->length;
                STAILQ_REMOVE_HEAD(&link->in_flight, queue);
                free(packet);
            }
            if (packet && packet->arrival_ns < next) next = packet->arrival_ns;
        }
    }
    int64_t left = next - clock_ns();
    if (left < 0) left = 0;
    return (struct timespec){.tv_sec = left / SECOND_NS, .tv_nsec = left % SECOND_NS};
}

static void run_command(void) {
    char line[256];
    if (!fgets(line, sizeof line, stdin)) exit(0);
    unsigned from, to;
    struct shape shape;
    int is_set = sscanf(line, "set %u %u %lf %lf %lf %lf %lf", &from, &to, &shape.delay_us, &shape.loss,
                        &shape.bits_per_second, &shape.buffer_bytes, &shape.packet_bytes_max) == 7;
    if (!(is_set || sscanf(line, "get %u %u", &from, &to) == 2) || from >= sites || to >= sites)
        errx(2, "invalid command: %s", line);
    if (is_set) links[from][to].shape = shape;
    printf("%llu\n", links[from][to].delivered_bytes);
}

int main(int argc, char **argv) {
    if (argc != 2 || sscanf(argv[1], "%u", &sites) != 1 || sites < 1 || sites > SITES_MAX)
        errx(2, "expected a number of sites from 1 to %d", SITES_MAX);
    // `ppoll` would not notice a command that waits in the stream's buffer.
    setvbuf(stdin, NULL, _IONBF, 0);
    setvbuf(stdout, NULL, _IOLBF, 0);
    // If permitted, run ahead of the nodes, whose load would otherwise appear as network jitter.
    setpriority(PRIO_PROCESS, 0, -15);
    for (unsigned site = 0; site < sites; site++) {
        printf("/proc/%d/fd/%d%c", getpid(), create_site(site), site + 1 < sites ? ' ' : '\n');
        for (unsigned to = 0; to < sites; to++) STAILQ_INIT(&links[site][to].in_flight);
    }
    inputs[sites] = (struct pollfd){.fd = STDIN_FILENO, .events = POLLIN};
    for (;;) {
        struct timespec timeout = deliver();
        check(ppoll(inputs, sites + 1, &timeout, NULL), "poll");
        for (unsigned site = 0; site < sites; site++)
            if (inputs[site].revents) receive(site);
        if (inputs[sites].revents) run_command();
    }
}
