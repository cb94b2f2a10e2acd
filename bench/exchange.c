// Measures exchanges with a server on port 80, one after the other.
//
//     exchange echo
//     exchange datagram|request|connection|download SLICES ADDRESS [CONTROL]
//
// `echo` answers datagrams. The other kinds ask a web server. A request uses an open connection, and a connection carries
// one request. The result is the median rate of short slices of time. With a CONTROL, the slices alternate between the two
// servers, and the result is the ratio of their rates. That cancels out changes of the machine's speed.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define SLICE_SECONDS 0.003

static enum { DATAGRAM, REQUEST, CONNECTION, DOWNLOAD } kind;
static char data[1 << 17];

static int open_socket(const char *address, typeof(connect) *call) {
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons(80), .sin_addr = {inet_addr(address)}};
    int fd = socket(AF_INET, kind == DATAGRAM ? SOCK_DGRAM : SOCK_STREAM, 0);
    if (fd < 0 || call(fd, &at, sizeof at))
        err(1, "%s", address);
    return fd;
}

static void echo(void) {
    for (int fd = open_socket("0.0.0.0", bind);;) {
        struct sockaddr_in from;
        socklen_t size = sizeof from;
        ssize_t got = recvfrom(fd, data, sizeof data, 0, &from, &size);
        sendto(fd, data, got, 0, &from, size);
    }
}

// Sends a request, and reads the answer. Each answer ends with its only `!`.
static void exchange(int fd) {
    const char *request = kind == DATAGRAM   ? "hello!"
                          : kind == DOWNLOAD ? "GET /large HTTP/1.1\r\nHost: bench\r\n\r\n"
                                             : "GET / HTTP/1.1\r\nHost: bench\r\n\r\n";
    if (write(fd, request, strlen(request)) < 0)
        err(1, "write");
    for (ssize_t got = 0; !got || data[got - 1] != '!';)
        if ((got = read(fd, data, sizeof data)) <= 0)
            errx(1, "the answer is incomplete");
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// Returns the exchanges per second in one slice.
static double slice(const char *address, int kept) {
    double begin = now(), spent = 0;
    int count = 0;
    for (; spent < SLICE_SECONDS; spent = now() - begin, count++) {
        int fd = kind == CONNECTION ? open_socket(address, connect) : kept;
        exchange(fd);
        if (fd != kept)
            close(fd);
    }
    return count / spent;
}

static int compare(const void *a, const void *b) {
    return (*(double *)a > *(double *)b) - (*(double *)a < *(double *)b);
}

int main(int argc, char **argv) {
    if (argc == 2 && !strcmp(argv[1], "echo"))
        echo();
    const char *kinds[] = {"datagram", "request", "connection", "download"};
    int slices = argc > 3 ? atoi(argv[2]) : 0;
    while (slices > 0 && kind <= DOWNLOAD && strcmp(argv[1], kinds[kind]))
        kind++;
    if (slices <= 0 || kind > DOWNLOAD)
        errx(2, "usage: exchange echo, or exchange datagram|request|connection|download SLICES ADDRESS [CONTROL]");
    const char *server = argv[3], *control = argv[4];
    int to_server = open_socket(server, connect), to_control = control ? open_socket(control, connect) : -1;
    double rates[slices];
    for (int i = 0; i < slices; i++)
        rates[i] = slice(server, to_server) / (control ? slice(control, to_control) : 1);
    qsort(rates, slices, sizeof *rates, compare);
    printf("%f\n", rates[slices / 2]);
}
