// The state of the emulated GPU's streams, which runtime.cpp owns.
//
// Kernels and copies run at once in the calling thread. Only NCCL's operations run in the
// background, so a stream is just the list of those that its next work must wait for.

#pragma once

#include <cuda_runtime_api.h>

#include <memory>
#include <vector>

namespace emulator {

struct Operation {
  bool is_finished = false;
};
using Operations = std::vector<std::shared_ptr<Operation>>;

// Add `operation` to `stream`, and return the operations that must finish before it starts.
Operations enqueue(cudaStream_t stream, std::shared_ptr<Operation> operation);
void finish(Operation& operation);

// These two stand for the GPU's own waits, so they are not counted.
void wait_for(Operations operations);
void wait_for(cudaStream_t stream);

// Count one wait of the host for the GPU.
extern "C" void count_wait();

}  // namespace emulator
