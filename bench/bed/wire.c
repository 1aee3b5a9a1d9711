// Emulates internet links between network namespaces. It needs no netem in the kernel.
//
// `wire NAMESPACE...` creates the TAP device eth0 in each namespace. It then answers each command
// on stdin with one line, and exits when stdin closes.
//
//   rate  HOST UP DOWN   Sets the host's rates in Mbit/s. Zero means no limit.
//   delay HOST MS        Sets its one-way delay. A path has the delays of both ends.
//   queue HOST MS        Sets the length of its modem's queues, which hold at least 64 KiB.
//   loss  HOST PERCENT   Drops a random share of the frames that it sends and receives.
//   cut   HOST 0|1       Connects or disconnects it.
//   stats                Prints and resets the counters, including how late frames were delivered.
//
// A frame queues for the sender's link, travels, and queues for the receiver's link. The last byte
// of a MAC address is the number of the host. To save CPU time, a frame may hold several TCP
// segments. It then occupies a link for as long as the separate segments would.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define HOSTS 32
#define FRAME 20480
#define HEAD 10  // struct virtio_net_hdr before each frame

// All times are in nanoseconds. `rate` is in bytes/ns, and the link is busy until `free`.
typedef struct {
  double rate, free;
} Link;
typedef struct {
  int fd, cut;
  double delay, queue, loss;
  Link up, down;
  long dropped;
} Host;
// `last` is set once the frame has passed the receiver's queue.
typedef struct Frame {
  struct Frame* next;
  int to, last, length;
  unsigned char data[FRAME];
} Frame;
typedef struct {
  double due;
  uint64_t order;
  Frame* frame;
} Event;

static Host host[HOSTS];
static int hosts;
static Event* heap;
static size_t count, room;
static uint64_t order;
static Frame* spare;
static double late_sum, late_most;
static long delivered;

static double now(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return t.tv_sec * 1e9 + t.tv_nsec;
}

static int before(const Event* a, const Event* b) {
  return a->due < b->due || (a->due == b->due && a->order < b->order);
}

static void push(double due, Frame* frame) {
  if (count == room) heap = realloc(heap, (room = room ? room * 2 : 4096) * sizeof *heap);
  if (!heap) abort();
  Event e = {due, order++, frame};
  size_t i = count++;
  for (; i && before(&e, &heap[(i - 1) / 2]); i = (i - 1) / 2) heap[i] = heap[(i - 1) / 2];
  heap[i] = e;
}

static Event pop(void) {
  Event top = heap[0], e = heap[--count];
  size_t i = 0, c;
  for (; (c = 2 * i + 1) < count; i = c) {
    if (c + 1 < count && before(&heap[c + 1], &heap[c])) c++;
    if (!before(&heap[c], &e)) break;
    heap[i] = heap[c];
  }
  heap[i] = e;
  return top;
}

static Frame* take(void) {
  Frame* f = spare;
  if (f)
    spare = f->next;
  else
    f = malloc(sizeof *f);
  if (!f) abort();
  return f;
}
static void give(Frame* f) {
  f->next = spare;
  spare = f;
}

// Bytes on the wire: each segment has headers of its own, preamble, checksum and gap.
static int wire_bytes(const unsigned char* data, int length) {
  int size = length - HEAD + 24, segment = data[4] | data[5] << 8, headers = data[2] | data[3] << 8;
  if (data[1] == 0 || segment == 0) return size;
  return size + (length - HEAD - headers - 1) / segment * (headers + 24);
}

// Returns when a frame that arrives at `at` has passed the link, or -1 if the queue is full.
static double through(Host* h, Link* link, double at, int length) {
  if (link->rate == 0) return at;
  double start = link->free > at ? link->free : at;
  double most = h->queue * link->rate;
  if ((start - at) * link->rate > (most > 65536 ? most : 65536)) {
    h->dropped++;
    return -1;
  }
  return link->free = start + length / link->rate;
}

static int lost(const Host* h) { return h->cut || (h->loss > 0 && drand48() < h->loss); }

static void send_frame(int from, int to, const unsigned char* data, int length, double at) {
  Host* h = &host[from];
  if (lost(h)) return;
  double gone = through(h, &h->up, at, wire_bytes(data, length));
  if (gone < 0) return;
  Frame* f = take();
  f->to = to;
  f->last = 0;
  f->length = length;
  memcpy(f->data, data, length);
  push(gone + h->delay + host[to].delay, f);
}

static void read_frames(int from, double at) {
  unsigned char data[FRAME];
  for (int i = 0; i < 64; i++) {
    ssize_t length = read(host[from].fd, data, sizeof data);
    if (length < HEAD + 14) return;
    const unsigned char* mac = data + HEAD;
    if (mac[0] & 1) {
      for (int to = 0; to < hosts; to++)
        if (to != from) send_frame(from, to, data, length, at);
    } else if (mac[5] < hosts && mac[5] != from) {
      send_frame(from, mac[5], data, length, at);
    }
  }
}

static void deliver(Event e, double at) {
  Frame* f = e.frame;
  Host* h = &host[f->to];
  if (!f->last) {
    double out = lost(h) ? -1 : through(h, &h->down, e.due, wire_bytes(f->data, f->length));
    if (out < 0) {
      give(f);
      return;
    }
    f->last = 1;
    push(out, f);
    return;
  }
  if (!h->cut && write(h->fd, f->data, f->length) < 0) h->dropped++;
  delivered++;
  late_sum += at - e.due;
  if (at - e.due > late_most) late_most = at - e.due;
  give(f);
}

static void command(char* line) {
  char word[16] = "";
  int k;
  double a = 0, b = 0;
  int n = sscanf(line, "%15s %d %lf %lf", word, &k, &a, &b);
  if (!strcmp(word, "stats")) {
    long dropped = 0;
    for (int i = 0; i < hosts; i++) dropped += host[i].dropped;
    printf("{\"frames\": %ld, \"dropped\": %ld, \"late_mean_ms\": %.3f, \"late_most_ms\": %.3f}\n",
           delivered, dropped, delivered ? late_sum / delivered / 1e6 : 0, late_most / 1e6);
    late_sum = late_most = delivered = 0;
    for (int i = 0; i < hosts; i++) host[i].dropped = 0;
    return;
  }
  if (n < 3 || k < 0 || k >= hosts) {
    printf("error\n");
    return;
  }
  Host* h = &host[k];
  if (!strcmp(word, "rate")) {
    h->up.rate = a / 8e3;
    h->down.rate = b / 8e3;
  } else if (!strcmp(word, "delay"))
    h->delay = a * 1e6;
  else if (!strcmp(word, "queue"))
    h->queue = a * 1e6;
  else if (!strcmp(word, "loss"))
    h->loss = a / 100;
  else if (!strcmp(word, "cut"))
    h->cut = a != 0;
  else {
    printf("error\n");
    return;
  }
  printf("ok\n");
}

static int open_tap(const char* space) {
  char path[256];
  snprintf(path, sizeof path, "/run/netns/%s", space);
  int ns = open(path, O_RDONLY);
  if (ns < 0 || setns(ns, CLONE_NEWNET)) {
    perror(space);
    exit(1);
  }
  int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);  // belongs to the namespace it is opened in
  struct ifreq request = {.ifr_flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR};
  strcpy(request.ifr_name, "eth0");
  if (fd < 0 || ioctl(fd, TUNSETIFF, &request) ||
      ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6)) {
    perror("TAP");
    exit(1);
  }
  close(ns);
  return fd;
}

// A short time slice makes the scheduler wake this process sooner, with the same share of the CPU.
static void request_short_slices(void) {
  struct {
    uint32_t size, policy;
    uint64_t flags;
    int32_t nice;
    uint32_t priority;
    uint64_t runtime, deadline, period;
  } want = {48, 0, 0, 0, 0, 100000, 0, 0};
  want.nice = getpriority(PRIO_PROCESS, 0);
  syscall(SYS_sched_setattr, 0, &want, 0);
}

int main(int argc, char** argv) {
  prctl(PR_SET_TIMERSLACK, 1000);
  request_short_slices();
  struct pollfd ready[HOSTS + 1];
  for (hosts = 0; hosts < argc - 1 && hosts < HOSTS; hosts++) {
    host[hosts] = (Host){.fd = open_tap(argv[hosts + 1]), .queue = 60e6};
    ready[hosts] = (struct pollfd){host[hosts].fd, POLLIN, 0};
  }
  ready[hosts] = (struct pollfd){0, POLLIN, 0};
  setlinebuf(stdout);
  printf("ready\n");
  static char text[4096];
  size_t have = 0;
  for (;;) {
    double wait = count ? heap[0].due - now() : 1e9;
    if (wait < 0) wait = 0;
    struct timespec limit = {(time_t)(wait / 1e9), (long)wait % 1000000000L};
    int n = ppoll(ready, hosts + 1, &limit, NULL);
    double at = now();
    if (n > 0) {
      for (int i = 0; i < hosts; i++)
        if (ready[i].revents) read_frames(i, at);
      if (ready[hosts].revents) {
        ssize_t got = read(0, text + have, sizeof text - have - 1);
        if (got <= 0) return 0;
        text[have += got] = 0;
        char *line = text, *end;
        for (; (end = strchr(line, '\n')); line = end + 1) {
          *end = 0;
          command(line);
        }
        have = strlen(line);
        memmove(text, line, have + 1);
      }
    }
    for (at = now(); count && heap[0].due <= at; at = now()) deliver(pop(), at);
  }
}
