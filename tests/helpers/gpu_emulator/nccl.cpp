// Replaces libnccl. Each operation runs in a thread, and sends its data through Unix sockets.
//
// As in NCCL, a dead peer is not reported: operations hang until the communicator is revoked or
// aborted. They then finish, with zeros for the data that never arrived.

#include <c10/util/BFloat16.h>
#include <c10/util/Half.h>
#include <nccl.h>
#include <poll.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdio>
#include <cstring>
#include <functional>
#include <mutex>
#include <random>
#include <set>
#include <string>
#include <thread>
#include <utility>

#include "streams.h"

using namespace std::chrono_literals;

struct ncclComm {
  std::string id;
  int rank;
  int size;
  std::vector<int> sockets;  // by rank
  int splits = 0;
  emulator::Operations latest;  // the start, or the last operation
  std::atomic<ncclResult_t> state = ncclInProgress;
  bool is_blocking = true;
  std::set<std::pair<int, bool>> links;  // the peer and the direction of each earlier message
  std::atomic<int> connecting = 0;       // the operations that connect links in the background
  std::atomic<bool> is_revoked = false;
  std::atomic<bool> is_freed = false;  // the object itself stays, so that a later use is found
};

namespace {

constexpr int kPollMs = 10;         // the interval at which a wait checks for a revocation
constexpr auto kAbortTakes = 50ms;  // long enough for other threads to run into the abort

// What a test's watcher wants to happen in a call. pretended_gpu.py has the same numbers.
enum Fault { kNone, kError, kDeath };
using Watcher = Fault (*)(const char* call, size_t count, int rank, int size);

std::atomic<Watcher> watcher = nullptr;
std::atomic<int> live_communicators = 0;
std::atomic<const char*> last_error = "";
std::mutex launch_mutex;
emulator::Operations& latest_of_process = *new emulator::Operations;

Fault announce(const char* call, size_t count, ncclComm_t comm) {
  Watcher watch = watcher;
  const Fault fault = watch ? watch(call, count, comm->rank, comm->size) : kNone;
  if (fault == kError) last_error = "no space in /dev/shm";
  return fault;
}

// Crash if `comm` has been freed, as NCCL may.
void require_alive(ncclComm_t comm, const char* call) {
  if (!comm->is_freed) return;
  std::fprintf(stderr, "%s was called with a freed communicator\n", call);
  std::_Exit(EXIT_FAILURE);
}

// Moving bytes.

struct Message {
  bool is_sent;
  int peer;
  char* data;
  size_t bytes;
  bool is_fatal = false;  // the process dies when half of the message has been moved
};

void deliver_to_self(std::vector<Message>& messages, int rank) {
  for (Message& received : messages) {
    if (received.is_sent || received.peer != rank) continue;
    auto sent = std::ranges::find_if(
        messages, [&](const Message& m) { return m.is_sent && m.peer == rank && m.bytes; });
    if (sent == messages.end()) continue;
    std::memmove(received.data, sent->data, received.bytes);
    received.bytes = sent->bytes = 0;
  }
}

// Move as much of `message` as `socket` allows without blocking. Return false if the peer is gone.
bool advance(Message& message, int socket) {
  ssize_t moved = message.is_sent
      ? send(socket, message.data, message.bytes, MSG_DONTWAIT | MSG_NOSIGNAL)
      : recv(socket, message.data, message.bytes, MSG_DONTWAIT);
  if (moved <= 0) return moved < 0 && errno == EAGAIN;
  message.data += moved;
  message.bytes -= moved;
  if (message.is_fatal && message.bytes == 0) kill(getpid(), SIGKILL);
  return true;
}

// Move all `messages` concurrently, but in order for each peer and direction.
void transfer(ncclComm_t comm, std::vector<Message> messages) {
  deliver_to_self(messages, comm->rank);
  for (Message& message : messages)
    if (message.is_fatal) message.bytes = (message.bytes + 1) / 2;
  while (!comm->is_revoked) {
    std::set<std::pair<int, bool>> busy;
    std::vector<pollfd> awaited;
    for (Message& message : messages) {
      if (message.bytes == 0 || busy.contains({message.peer, message.is_sent})) continue;
      const int socket = comm->sockets[message.peer];
      const bool is_connected = advance(message, socket);
      if (message.bytes == 0) continue;
      busy.insert({message.peer, message.is_sent});
      if (is_connected) awaited.push_back({socket, short(message.is_sent ? POLLOUT : POLLIN)});
    }
    if (busy.empty()) return;
    poll(awaited.data(), awaited.size(), kPollMs);
  }
  for (const Message& message : messages)
    if (!message.is_sent) std::memset(message.data, 0, message.bytes);
}

// Return the `bytes` at `own` of all ranks, in the order of their ranks.
std::vector<char> gather(ncclComm_t comm, const void* own, size_t bytes, bool is_fatal = false) {
  std::vector<char> all(bytes * comm->size);
  std::vector<Message> messages;
  for (int peer = 0; peer < comm->size; ++peer) {
    messages.push_back({true, peer, static_cast<char*>(const_cast<void*>(own)), bytes});
    messages.push_back({false, peer, all.data() + peer * bytes, bytes});
  }
  if (is_fatal) {  // one peer gets the whole contribution, and the others get half of it
    const int favoured = (comm->rank + 1) % comm->size;
    transfer(comm, {messages[2 * favoured]});
    messages.erase(messages.begin() + 2 * favoured);
    for (Message& message : messages) message.is_fatal = message.peer != comm->rank;
  }
  transfer(comm, messages);
  return all;
}

// Starting and freeing communicators.

sockaddr_un address_of(ncclComm_t comm, int rank) {
  sockaddr_un address{AF_UNIX};  // a path that begins with a zero is no file
  std::snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "%s/%d", comm->id.c_str(), rank);
  return address;
}

// Connect to all lower ranks, accept all higher ranks, and wait until all have done so.
void connect_all(ncclComm_t comm, bool is_fatal) {
  const int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
  const sockaddr_un own = address_of(comm, comm->rank);
  if (bind(listener, reinterpret_cast<const sockaddr*>(&own), sizeof own)) std::abort();
  listen(listener, comm->size);
  for (int peer = 0; peer < comm->rank; ++peer) {
    const sockaddr_un address = address_of(comm, peer);
    const int connection = comm->sockets[peer] = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    while (!comm->is_revoked &&
           connect(connection, reinterpret_cast<const sockaddr*>(&address), sizeof address))
      poll(nullptr, 0, kPollMs);
    send(connection, &comm->rank, sizeof comm->rank, MSG_NOSIGNAL);
  }
  for (int missing = comm->size - comm->rank - 1; missing && !comm->is_revoked;) {
    pollfd awaited{listener, POLLIN};
    if (poll(&awaited, 1, kPollMs) <= 0) continue;
    const int connection = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC);
    int peer;
    if (recv(connection, &peer, sizeof peer, MSG_WAITALL) != sizeof peer) continue;
    comm->sockets[peer] = connection;
    --missing;
  }
  close(listener);
  if (is_fatal) kill(getpid(), SIGKILL);
  gather(comm, "", 1);
}

ncclResult_t start(ncclComm_t* result, std::string id, int size, int rank, ncclConfig_t* config) {
  auto started = std::make_shared<emulator::Operation>();
  ncclComm_t comm = *result = new ncclComm{id, rank, size, std::vector(size, -1), 0, {started}};
  const Fault fault = announce("init", 0, comm);
  ++live_communicators;
  std::thread([=] {
    if (fault != kError) connect_all(comm, fault == kDeath);
    comm->state = fault == kError ? ncclSystemError : ncclSuccess;
    emulator::finish(*started);
  }).detach();
  comm->is_blocking = !config || config->blocking != 0 || std::getenv("NCCL_COMM_BLOCKING");
  if (!comm->is_blocking) return ncclInProgress;
  emulator::wait_for({started});
  return comm->state;
}

void free_communicator(ncclComm_t comm, const char* call) {
  require_alive(comm, call);
  comm->is_freed = true;
  emulator::wait_for(comm->latest);
  for (int socket : comm->sockets) close(socket);
  --live_communicators;
}

// Launching operations.

// Run `work` in a thread, after the earlier operations of `stream` and of `comm`.
ncclResult_t launch(ncclComm_t comm, cudaStream_t stream, std::function<void()> work) {
  require_alive(comm, "an operation");
  if (comm->is_revoked) return ncclInvalidUsage;
  auto operation = std::make_shared<emulator::Operation>();
  std::lock_guard lock(launch_mutex);
  emulator::Operations earlier = emulator::enqueue(stream, operation);
  earlier.push_back(std::exchange(comm->latest, {operation}).front());
  // The strictest meaning of this variable: all communicators take turns.
  if (std::getenv("NCCL_LAUNCH_ORDER_IMPLICIT"))
    for (auto& other : std::exchange(latest_of_process, {operation})) earlier.push_back(other);
  std::thread([=] {
    emulator::wait_for(earlier);
    work();
    emulator::finish(*operation);
  }).detach();
  return ncclSuccess;
}

// Return `function(T())` for the C++ type T of `type`.
auto with_type(ncclDataType_t type, auto function) {
  switch (type) {
    case ncclInt8: return function(int8_t());
    case ncclInt32: return function(int32_t());
    case ncclUint32: return function(uint32_t());
    case ncclInt64: return function(int64_t());
    case ncclUint64: return function(uint64_t());
    case ncclFloat16: return function(c10::Half());
    case ncclBfloat16: return function(c10::BFloat16());
    case ncclFloat32: return function(float());
    case ncclFloat64: return function(double());
    default: return function(uint8_t());
  }
}

size_t size_of(ncclDataType_t type) {
  return with_type(type, [](auto value) { return sizeof value; });
}

// Launch a collective: gather `count` elements from each rank, and pass them all to `use`.
ncclResult_t collective(
    const char* call, const void* input, size_t count, ncclDataType_t type, ncclComm_t comm,
    cudaStream_t stream, std::function<void(const char*)> use) {
  const Fault fault = announce(call, count, comm);
  if (fault == kError) return ncclSystemError;
  return launch(comm, stream, [=] {
    use(gather(comm, input, count * size_of(type), fault == kDeath).data());
  });
}

// Reduce the first `count` columns of `rows`, whose `size` rows are `stride` elements apart.
void reduce(
    const char* rows, size_t stride, int size, void* output, size_t count, ncclDataType_t type,
    ncclRedOp_t operation) {
  with_type(type, [&]<class T>(T) {
    for (size_t i = 0; i < count; ++i) {
      const T* column = reinterpret_cast<const T*>(rows) + i;
      T result = column[0];
      for (int rank = 1; rank < size; ++rank) {
        const T value = column[rank * stride];
        if (operation == ncclMax) result = std::max(result, value);
        else if (operation == ncclMin) result = std::min(result, value);
        else if (operation == ncclProd) result = result * value;
        else result = result + value;
      }
      static_cast<T*>(output)[i] = operation == ncclAvg ? T(result / size) : result;
    }
  });
}

// The sends and receives between ncclGroupStart and ncclGroupEnd. Torch uses one communicator.
struct Batch {
  int depth = 0;
  ncclComm_t comm;
  cudaStream_t stream;
  std::vector<Message> messages;
};
thread_local Batch batch;

ncclResult_t post(
    bool is_sent, const void* data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
    cudaStream_t stream) {
  const Fault fault = announce(is_sent ? "send" : "recv", count, comm);
  if (fault == kError) return ncclSystemError;
  ncclGroupStart();
  batch.comm = comm;
  batch.stream = stream;
  char* start = static_cast<char*>(const_cast<void*>(data));
  batch.messages.push_back({is_sent, peer, start, count * size_of(type), fault == kDeath});
  return ncclGroupEnd();
}

}  // namespace

extern "C" {

// For pretended_gpu.py.

void watch_nccl(Watcher function) { watcher = function; }

int count_communicators() { return live_communicators; }

// Communicators.

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  std::snprintf(id->internal, sizeof id->internal, "nccl-%d-%x", getpid(), std::random_device()());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(
    ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  return start(comm, id.internal, size, rank, config);
}

ncclResult_t ncclCommSplit(
    ncclComm_t parent, int color, int key, ncclComm_t* child, ncclConfig_t* config) {
  struct Choice {
    int color;
    int key;
  } own{color, key};
  require_alive(parent, __func__);
  emulator::wait_for(parent->latest);
  const std::vector<char> all = gather(parent, &own, sizeof own);
  const auto* choices = reinterpret_cast<const Choice*>(all.data());
  int size = 0;
  int rank = 0;
  for (int peer = 0; peer < parent->size; ++peer) {
    if (choices[peer].color != color) continue;
    ++size;
    rank += std::pair(choices[peer].key, peer) < std::pair(key, parent->rank);
  }
  const auto id = parent->id + "." + std::to_string(++parent->splits) + "." + std::to_string(color);
  *child = nullptr;
  return color == NCCL_SPLIT_NOCOLOR ? ncclSuccess : start(child, id, size, rank, config);
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) {
  require_alive(comm, __func__);
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  require_alive(comm, __func__);
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* state) {
  require_alive(comm, __func__);
  if (comm->state == ncclInProgress) std::this_thread::sleep_for(1ms);  // torch polls in a loop
  *state = comm->state;
  return ncclSuccess;
}

const char* ncclGetLastError(ncclComm_t) { return last_error; }

ncclResult_t ncclCommRevoke(ncclComm_t comm, int) {
  require_alive(comm, __func__);
  if (comm->connecting) {  // as NCCL 2.32 does (NVIDIA/nccl 2251)
    std::fputs("ncclCommRevoke used the freed job of a pending connection\n", stderr);
    std::_Exit(EXIT_FAILURE);
  }
  comm->is_revoked = true;
  return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  comm->is_revoked = true;
  free_communicator(comm, __func__);
  std::this_thread::sleep_for(kAbortTakes);
  return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  free_communicator(comm, __func__);
  return ncclSuccess;
}

// Sends and receives.

ncclResult_t ncclGroupStart() {
  ++batch.depth;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (--batch.depth > 0 || batch.messages.empty()) return ncclSuccess;
  const Batch ended = std::exchange(batch, {});
  ncclComm_t comm = ended.comm;
  // The first message of a link connects it, which waits for the peer.
  bool connects = false;
  for (const Message& m : ended.messages) connects |= comm->links.insert({m.peer, m.is_sent}).second;
  const bool is_pending = connects && !comm->is_blocking && !comm->is_revoked;
  comm->connecting += is_pending;
  const ncclResult_t result = launch(comm, ended.stream, [=] {
    transfer(comm, ended.messages);
    comm->connecting -= is_pending;
  });
  if (connects && comm->is_blocking) emulator::wait_for(comm->latest);
  return result;
}

ncclResult_t ncclSend(
    const void* data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
    cudaStream_t stream) {
  return post(true, data, count, type, peer, comm, stream);
}

ncclResult_t ncclRecv(
    void* data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  return post(false, data, count, type, peer, comm, stream);
}

// Collectives.

ncclResult_t ncclAllReduce(
    const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t operation,
    ncclComm_t comm, cudaStream_t stream) {
  return collective("allreduce", input, count, type, comm, stream, [=](const char* all) {
    reduce(all, count, comm->size, output, count, type, operation);
  });
}

ncclResult_t ncclReduce(
    const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t operation,
    int root, ncclComm_t comm, cudaStream_t stream) {
  return collective("reduce", input, count, type, comm, stream, [=](const char* all) {
    if (comm->rank == root) reduce(all, count, comm->size, output, count, type, operation);
  });
}

ncclResult_t ncclReduceScatter(
    const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t operation,
    ncclComm_t comm, cudaStream_t stream) {
  const size_t total = count * comm->size;
  return collective("reduce_scatter", input, total, type, comm, stream, [=](const char* all) {
    const char* own_columns = all + comm->rank * count * size_of(type);
    reduce(own_columns, total, comm->size, output, count, type, operation);
  });
}

ncclResult_t ncclAllGather(
    const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
    cudaStream_t stream) {
  return collective("allgather", input, count, type, comm, stream, [=](const char* all) {
    std::memcpy(output, all, comm->size * count * size_of(type));
  });
}

ncclResult_t ncclGather(
    const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
    cudaStream_t stream) {
  return collective("gather", input, count, type, comm, stream, [=](const char* all) {
    if (comm->rank == root) std::memcpy(output, all, comm->size * count * size_of(type));
  });
}

ncclResult_t ncclAlltoAll(
    const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
    cudaStream_t stream) {
  const size_t bytes = count * size_of(type);
  const size_t total = count * comm->size;
  return collective("alltoall", input, total, type, comm, stream, [=](const char* all) {
    for (int peer = 0; peer < comm->size; ++peer) {
      const char* part = all + (peer * comm->size + comm->rank) * bytes;
      std::memcpy(static_cast<char*>(output) + peer * bytes, part, bytes);
    }
  });
}

ncclResult_t ncclBroadcast(
    const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
    cudaStream_t stream) {
  const size_t bytes = count * size_of(type);
  const void* own = comm->rank == root ? input : output;  // only the root needs an input
  return collective("broadcast", own, count, type, comm, stream, [=](const char* all) {
    std::memcpy(output, all + root * bytes, bytes);
  });
}

ncclResult_t ncclBcast(
    void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}

}  // extern "C"
