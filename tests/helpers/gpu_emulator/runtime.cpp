// Replaces the CUDA runtime and driver. Each process has one GPU, whose memory is host memory.

#include <cuda.h>
#include <pthread.h>
#include <unistd.h>

#include <atomic>
#include <condition_variable>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <utility>

#include "streams.h"

using emulator::Operations;

struct CUevent_st {
  Operations pending;
};

namespace {

constexpr size_t kMemoryBytes = size_t{16} << 30;
constexpr size_t kAlignment = 512;
constexpr size_t kMaxThreadName = 15;  // Linux truncates longer names

struct Allocation {
  size_t bytes;
  cudaMemoryType type;
};

struct Gpu {
  std::mutex mutex;  // guards all members, all events and all operations
  std::condition_variable has_progressed;
  std::map<cudaStream_t, Operations> streams;
  std::map<const char*, Allocation> allocations;
  size_t used_bytes = 0;
  std::set<std::string> ignored_threads;  // whose waits are not counted
};

Gpu& gpu = *new Gpu;  // never destroyed, because torch's threads use it while the process exits
std::atomic<long> waits = 0;
std::atomic<bool> has_context = false;
thread_local cudaError_t last_error = cudaSuccess;

// Remove the finished operations, and return whether none remains. The caller holds the mutex.
bool have_finished(Operations& operations) {
  std::erase_if(operations, [](const auto& operation) { return operation->is_finished; });
  return operations.empty();
}

Operations pending_in(cudaStream_t stream) {
  std::lock_guard lock(gpu.mutex);
  have_finished(gpu.streams[stream]);
  return gpu.streams[stream];
}

void wait_for_all_streams() {
  Operations all;
  {
    std::lock_guard lock(gpu.mutex);
    for (auto& [stream, pending] : gpu.streams)
      all.insert(all.end(), pending.begin(), pending.end());
  }
  emulator::wait_for(all);
}

cudaError_t allocate(void** memory, size_t bytes, cudaMemoryType type) {
  has_context = true;
  std::lock_guard lock(gpu.mutex);
  if (type == cudaMemoryTypeDevice) {
    if (gpu.used_bytes + bytes > kMemoryBytes) return last_error = cudaErrorMemoryAllocation;
    gpu.used_bytes += bytes;
  }
  if (posix_memalign(memory, kAlignment, bytes)) return last_error = cudaErrorMemoryAllocation;
  std::memset(*memory, 0xFF, bytes);  // NaN, so that a read of uninitialized memory shows
  gpu.allocations[static_cast<char*>(*memory)] = {bytes, type};
  return cudaSuccess;
}

cudaError_t release(void* memory) {
  std::lock_guard lock(gpu.mutex);
  auto entry = gpu.allocations.extract(static_cast<char*>(memory));
  if (entry && entry.mapped().type == cudaMemoryTypeDevice) gpu.used_bytes -= entry.mapped().bytes;
  std::free(memory);
  return cudaSuccess;
}

CUresult do_nothing() { return CUDA_SUCCESS; }

}  // namespace

namespace emulator {

Operations enqueue(cudaStream_t stream, std::shared_ptr<Operation> operation) {
  std::lock_guard lock(gpu.mutex);
  return std::exchange(gpu.streams[stream], {operation});
}

void finish(Operation& operation) {
  std::lock_guard lock(gpu.mutex);
  operation.is_finished = true;
  gpu.has_progressed.notify_all();
}

void wait_for(Operations operations) {
  std::unique_lock lock(gpu.mutex);
  gpu.has_progressed.wait(lock, [&] { return have_finished(operations); });
}

void wait_for(cudaStream_t stream) { wait_for(pending_in(stream)); }

void count_wait() {
  char name[kMaxThreadName + 1];
  pthread_getname_np(pthread_self(), name, sizeof name);
  std::lock_guard lock(gpu.mutex);
  waits += !gpu.ignored_threads.contains(name);
}

}  // namespace emulator

extern "C" {

// For pretended_gpu.py.

long take_waits() { return waits.exchange(0); }

void ignore_waits_of_thread(const char* name) {
  std::lock_guard lock(gpu.mutex);
  gpu.ignored_threads.insert(std::string(name).substr(0, kMaxThreadName));
}

// The device.

cudaError_t cudaGetDeviceCount(int* count) {
  const char* visible = std::getenv("CUDA_VISIBLE_DEVICES");
  *count = visible == nullptr || *visible != '\0';
  return *count ? cudaSuccess : cudaErrorNoDevice;
}

cudaError_t cudaGetDevice(int* device) {
  *device = 0;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  has_context = true;
  return device == 0 ? cudaSuccess : last_error = cudaErrorInvalidDevice;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int) {
  *properties = {};
  std::strcpy(properties->name, "emulator");
  properties->major = 9;
  properties->totalGlobalMem = kMemoryBytes;
  properties->multiProcessorCount = 8;
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;
  const pid_t process = getpid();  // no two processes share a GPU
  std::memcpy(properties->uuid.bytes, &process, sizeof process);
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) {
  *value = 0;
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }

cudaError_t cudaPeekAtLastError() { return last_error; }

// Memory.

cudaError_t cudaMalloc(void** memory, size_t bytes) {
  return allocate(memory, bytes, cudaMemoryTypeDevice);
}

cudaError_t cudaHostAlloc(void** memory, size_t bytes, unsigned) {
  return allocate(memory, bytes, cudaMemoryTypeHost);
}

cudaError_t cudaFree(void* memory) {
  wait_for_all_streams();
  return release(memory);
}

cudaError_t cudaFreeHost(void* memory) { return release(memory); }

cudaError_t cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
  std::lock_guard lock(gpu.mutex);
  *free_bytes = kMemoryBytes - gpu.used_bytes;
  *total_bytes = kMemoryBytes;
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  *attributes = {};
  const char* address = static_cast<const char*>(pointer);
  std::lock_guard lock(gpu.mutex);
  auto next = gpu.allocations.upper_bound(address);
  if (next != gpu.allocations.begin()) {
    auto& [start, allocation] = *std::prev(next);
    if (address < start + allocation.bytes) attributes->type = allocation.type;
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(
    void* target, const void* source, size_t bytes, cudaMemcpyKind, cudaStream_t stream) {
  emulator::wait_for(stream);
  std::memmove(target, source, bytes);
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t bytes, cudaMemcpyKind kind) {
  emulator::count_wait();
  return cudaMemcpyAsync(target, source, bytes, kind, nullptr);
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t stream) {
  emulator::wait_for(stream);
  std::memset(target, value, bytes);
  return cudaSuccess;
}

// Streams.

cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
  *lowest = 0;
  *highest = -1;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  *stream = static_cast<cudaStream_t>(std::malloc(1));  // only the address matters
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  return pending_in(stream).empty() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  emulator::count_wait();
  emulator::wait_for(stream);
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  emulator::count_wait();
  wait_for_all_streams();
  return cudaSuccess;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  std::lock_guard lock(gpu.mutex);
  Operations& pending = gpu.streams[stream];
  pending.insert(pending.end(), event->pending.begin(), event->pending.end());
  return cudaSuccess;
}

// Events.

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  *event = new CUevent_st;
  return cudaSuccess;
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  Operations pending = pending_in(stream);
  std::lock_guard lock(gpu.mutex);
  event->pending = pending;
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  std::lock_guard lock(gpu.mutex);
  return have_finished(event->pending) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  emulator::count_wait();
  std::unique_lock lock(gpu.mutex);
  gpu.has_progressed.wait(lock, [&] { return have_finished(event->pending); });
  return cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t, cudaEvent_t) {
  *milliseconds = 1;
  return cudaSuccess;
}

// No stream ever captures a CUDA graph.

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(
    cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*, cudaGraph_t*,
    const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

// A kernel that kernels.cpp has not replaced must fail, and not leave its output unwritten.

cudaError_t __cudaGetKernel(cudaKernel_t*, const void*) { return cudaSuccess; }

cudaError_t __cudaLaunchKernel(cudaKernel_t, dim3, dim3, void**, size_t, cudaStream_t) {
  return last_error = cudaErrorNotSupported;
}

cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) {
  return last_error = cudaErrorNotSupported;
}

// The driver. Torch looks up many of its functions at the start, and then only reads its logs.

cudaError_t cudaGetDriverEntryPointByVersion(
    const char*, void** function, unsigned, unsigned long long,
    cudaDriverEntryPointQueryResult* result) {
  *function = reinterpret_cast<void*>(do_nothing);
  if (result) *result = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

CUresult cuInit(unsigned) { return CUDA_SUCCESS; }

CUresult cuDevicePrimaryCtxGetState(CUdevice, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = has_context;
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = reinterpret_cast<CUcontext>(&gpu);
  return CUDA_SUCCESS;
}

}  // extern "C"
