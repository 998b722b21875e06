// Forwards UDP and TCP packets between two interfaces after a delay, because many kernels lack netem.
//
//   delay FROM TO MICROSECONDS
//
// It prints a line once it is listening. Run a second copy for the other direction.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <net/if.h>
#include <poll.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <time.h>

// The offsets in an Ethernet frame with an IPv4 header of the usual length.
enum { PROTOCOL_AT = 23, ADDRESSES_AT = 26, PAYLOAD_AT = 34, UDP_SUM_AT = 40, TCP_SUM_AT = 50 };
enum { FRAME_BYTES_MAX = 1514, FRAMES_MAX = 8192, BUFFER_BYTES = 16 << 20 };

static struct frame {
    int64_t due;
    ssize_t size;
    unsigned char bytes[FRAME_BYTES_MAX];
} frames[FRAMES_MAX];

static int64_t microseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000) + now.tv_nsec / 1000;
}

// A socket with the protocol 0 receives nothing.
static int open_socket(const char *interface, int protocol) {
    int opened = socket(AF_PACKET, SOCK_RAW | SOCK_NONBLOCK, 0), bytes = BUFFER_BYTES;
    struct sockaddr_ll address = {AF_PACKET, htons(protocol), if_nametoindex(interface)};
    if (bind(opened, (struct sockaddr *)&address, sizeof address) != 0) {
        perror(interface);
        exit(1);
    }
    // Only root may exceed the system's limit.
    if (setsockopt(opened, SOL_SOCKET, SO_RCVBUFFORCE, &bytes, sizeof bytes) != 0 ||
        setsockopt(opened, SOL_SOCKET, SO_SNDBUFFORCE, &bytes, sizeof bytes) != 0) {
        setsockopt(opened, SOL_SOCKET, SO_RCVBUF, &bytes, sizeof bytes);
        setsockopt(opened, SOL_SOCKET, SO_SNDBUF, &bytes, sizeof bytes);
    }
    return opened;
}

// veth leaves checksums unfinished. Returns false if the frame is neither UDP nor TCP.
static bool finish_checksum(struct frame *frame) {
    unsigned char *bytes = frame->bytes;
    if (frame->size >= UDP_SUM_AT + 2 && bytes[PROTOCOL_AT] == IPPROTO_UDP) {
        // Zero means that there is none.
        bytes[UDP_SUM_AT] = bytes[UDP_SUM_AT + 1] = 0;
        return true;
    }
    if (frame->size < TCP_SUM_AT + 2 || bytes[PROTOCOL_AT] != IPPROTO_TCP) return false;
    bytes[TCP_SUM_AT] = bytes[TCP_SUM_AT + 1] = 0;
    uint32_t sum = IPPROTO_TCP + frame->size - PAYLOAD_AT;
    for (ssize_t at = ADDRESSES_AT; at < frame->size; at++) sum += bytes[at] << (at % 2 ? 0 : 8);
    while (sum >> 16) sum = (sum & 0xffff) + (sum >> 16);
    bytes[TCP_SUM_AT] = ~sum >> 8;
    bytes[TCP_SUM_AT + 1] = ~sum;
    return true;
}

int main(int count, char **arguments) {
    if (count != 4) return 2;
    int from = open_socket(arguments[1], ETH_P_IP), to = open_socket(arguments[2], 0);
    int64_t delay = atoll(arguments[3]);
    uint64_t received = 0, sent = 0;
    puts("listening");
    fflush(stdout);
    for (;;) {
        while (received - sent < FRAMES_MAX) {
            struct frame *frame = &frames[received % FRAMES_MAX];
            frame->size = recv(from, frame->bytes, FRAME_BYTES_MAX, 0);
            if (frame->size < 0) break;
            if (!finish_checksum(frame)) continue;
            frame->due = microseconds() + delay;
            received++;
        }
        int64_t wait = 1000000;
        for (; sent < received; sent++) {
            struct frame *frame = &frames[sent % FRAMES_MAX];
            wait = frame->due - microseconds();
            if (wait > 0) break;
            // This fails if the link's queue is full, which loses the packet as it should.
            send(to, frame->bytes, frame->size, 0);
            wait = 1000000;
        }
        struct pollfd readable = {from, POLLIN, 0};
        ppoll(&readable, 1, &(struct timespec){wait / 1000000, wait % 1000000 * 1000}, NULL);
    }
}
