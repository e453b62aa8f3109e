// A GPU that is pretended: torch takes host memory for a GPU's, and runs the kernels of the CPU on
// it. pretended_gpu.py compiles this file, and loads it before torch.

#include <ATen/ATen.h>
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/native/transformers/attention.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/set_native.h>
#include <ATen/ops/unfold_native.h>
#include <ATen/ops/view_native.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/library.h>

#include <dlfcn.h>

#include <atomic>
#include <cstring>
#include <functional>
#include <string>
#include <vector>

namespace {

using at::Tensor;

const c10::Device kGpu(c10::DeviceType::CUDA, 0);
constexpr c10::DispatchKeySet kKeys(c10::DispatchKey::CUDA);
constexpr auto kImplSymbol = "_ZNR5torch7Library5_implEPKcONS_11CppFunctionENS_17_RegisterOrVerifyE";

std::atomic<long> waits{0};           // of the host for the GPU
std::atomic<long> held{0}, peak{0};   // bytes of tensors on the GPU

// Memory.

// The memory of a tensor of the CPU, which belongs to the GPU now.
struct Block {
  Tensor tensor;
  long size;

  explicit Block(const Tensor& x) : tensor(x), size(x.storage().nbytes()) {
    long now = held += size, most = peak;
    while (now > most && !peak.compare_exchange_weak(most, now)) {
    }
  }
  ~Block() { held -= size; }
  static void free(void* block) { delete static_cast<Block*>(block); }
};

c10::DataPtr as_gpu_memory(const Tensor& x) {
  return {x.storage().mutable_data(), new Block(x), &Block::free, kGpu};
}

struct Memory final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    return as_gpu_memory(at::empty({static_cast<int64_t>(size)}, at::kByte));
  }
  c10::DeleterFnPtr raw_deleter() const override { return nullptr; }
  void copy_data(void* to, const void* from, size_t size) const override {
    std::memcpy(to, from, size);
  }
};
Memory memory;

// The same numbers as a tensor of the CPU.
Tensor on_host(const Tensor& x) {
  if (!x.is_cuda()) return x;
  auto options = x.options().device(at::kCPU);
  if (!x.numel()) return at::empty(x.sizes(), options);  // an operation may let it grow
  auto y = at::from_blob(x.data_ptr(), x.sizes(), x.strides(), [x](void*) {}, options);
  y._set_conj(x.is_conj());
  y._set_neg(x.is_neg());
  return y;
}

// A tensor of the CPU as one of the GPU, without a copy.
Tensor on_gpu(const Tensor& x) {
  if (!x.defined() || x.is_cuda()) return x;
  auto bytes = x.storage().nbytes();
  c10::Storage storage(c10::Storage::use_byte_size_t(), bytes, as_gpu_memory(x), &memory, true);
  auto y = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), kKeys, x.dtype());
  auto* same = y.unsafeGetTensorImpl();
  same->set_sizes_and_strides(x.sizes(), x.strides(), x.storage_offset());
  return y;
}

// Operations.

// A value in which each tensor is replaced.
c10::IValue each(const c10::IValue& value, const std::function<Tensor(const Tensor&)>& replace) {
  if (value.isTensor()) return replace(value.toTensor());
  if (!value.isList()) return value;
  auto all = value.toList().copy();
  for (size_t i = 0; i < all.size(); ++i) all.set(i, each(all.get(i), replace));
  return all;
}

// Whether an operation accepts indices in host memory for a tensor on the GPU.
bool takes_host_indices(const std::string& name) {
  return name == "aten::index" || name == "aten::index_put" || name == "aten::index_put_" ||
      name == "aten::_index_put_impl_";
}

// Whether the host needs the values on the GPU, for example for the size of the result.
bool reads_values(const std::string& name) {
  return name == "aten::nonzero" || name == "aten::equal" || name == "aten::masked_select" ||
      name.find("unique") != std::string::npos;
}

void run_on_host(const c10::OperatorHandle& operation, torch::jit::Stack* stack) {
  const auto& schema = operation.schema();
  std::vector<std::pair<Tensor, Tensor>> given;  // tensors of the GPU, each after that of the host
  bool has_others = false;
  auto replace = [&](const Tensor& x) -> Tensor {
    if (!x.defined()) return x;
    if (!x.is_cuda()) {
      has_others |= x.dim() > 0;
      return x;
    }
    given.emplace_back(on_host(x), x);
    return given.back().first;
  };
  const auto& name = schema.name();
  bool needs_wait = reads_values(name);
  auto replace_index = [&](const Tensor& x) -> Tensor {
    if (!x.defined()) return x;
    needs_wait |= !x.is_cuda() || x.scalar_type() == at::kBool;  // for a copy, or for `nonzero`
    return x.is_cuda() ? replace(x) : x;
  };
  const auto first = stack->size() - schema.arguments().size();
  for (auto i = first; i < stack->size(); ++i) {
    auto& value = (*stack)[i];
    const auto* alias = schema.arguments()[i - first].alias_info();
    if (alias && alias->isWrite() && value.isTensor() && value.toTensor().defined())
      has_others |= !value.toTensor().is_cuda();  // a scalar on the host may only be read
    if (value.isDevice()) value = c10::Device(c10::kCPU);
    else if (value.isList() && takes_host_indices(name)) value = each(value, replace_index);
    else value = each(value, replace);
  }
  TORCH_CHECK(
      !has_others || given.empty(), "Expected all tensors to be on the same device in ", name);
  waits += needs_wait;
  operation.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
  for (auto& [ours, theirs] : given) {
    if (ours.sizes() == theirs.sizes()) continue;
    theirs.resize_(ours.sizes());
    on_host(theirs).copy_(ours);
  }
  auto back = [&](const Tensor& x) -> Tensor {
    for (auto& [ours, theirs] : given)
      if (x.is_same(ours)) return theirs;
    return on_gpu(x);
  };
  for (auto i = stack->size() - schema.returns().size(); i < stack->size(); ++i)
    (*stack)[i] = each((*stack)[i], back);
}

// Let the backend that a process group has for GPUs exchange tensors.
void exchange(const c10::OperatorHandle& operation, torch::jit::Stack* stack) {
  for (auto i = stack->size() - operation.schema().arguments().size(); i < stack->size(); ++i) {
    auto& value = (*stack)[i];
    if (!value.isObject()) continue;
    auto group = value.toCustomClass<c10d::ProcessGroup>();
    auto same = c10::make_intrusive<c10d::ProcessGroup>(group->getRank(), group->getSize());
    auto backend = group->getBackend(c10::kCUDA);
    same->setBackend(c10::kCPU, c10d::ProcessGroup::BackendType::CUSTOM, backend);
    value = c10::IValue(same);
    break;
  }
  run_on_host(operation, stack);
}

Tensor empty(
    c10::SymIntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
    std::optional<at::Device>, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  auto type = c10::dtype_or_default(dtype);
  return at::detail::empty_generic(C10_AS_INTARRAYREF_SLOW(size), &memory, kKeys, type, format);
}

Tensor empty_strided(
    c10::SymIntArrayRef size, c10::SymIntArrayRef stride, std::optional<at::ScalarType> dtype,
    std::optional<at::Layout>, std::optional<at::Device>, std::optional<bool>) {
  auto sizes = C10_AS_INTARRAYREF_SLOW(size), strides = C10_AS_INTARRAYREF_SLOW(stride);
  auto type = c10::dtype_or_default(dtype);
  return at::detail::empty_strided_generic(sizes, strides, &memory, kKeys, type);
}

const Tensor& resize_(
    const Tensor& self, c10::SymIntArrayRef size, std::optional<at::MemoryFormat>) {
  auto sizes = C10_AS_INTARRAYREF_SLOW(size);
  size_t bytes = c10::multiply_integers(sizes) * self.itemsize();
  auto* storage = self.storage().unsafeGetStorageImpl();
  if (bytes > storage->nbytes()) {
    storage->set_data_ptr(memory.allocate(bytes));
    storage->set_nbytes(bytes);
  }
  self.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  return self;
}

Tensor& copy_(Tensor& self, const Tensor& source, bool non_blocking) {
  if (source.is_cuda() != self.is_cuda() && !non_blocking) ++waits;
  on_host(self).copy_(on_host(source));
  return self;
}

at::Scalar item(const Tensor& self) {
  ++waits;
  return on_host(self).item();
}

// Torch has this step of an LSTM only for GPUs. Autograd differentiates its parts.
std::tuple<Tensor, Tensor, Tensor> lstm_cell(
    const Tensor& input_gates, const Tensor& hidden_gates, const Tensor& cell,
    const std::optional<Tensor>& input_bias, const std::optional<Tensor>& hidden_bias) {
  auto sum = input_gates + hidden_gates;
  if (input_bias && input_bias->defined()) sum = sum + *input_bias + *hidden_bias;
  auto gates = sum.chunk(4, 1);
  auto next = gates[1].sigmoid() * cell + gates[0].sigmoid() * gates[2].tanh();
  return {gates[3].sigmoid() * next.tanh(), next, sum};
}

// A GPU converts float16 within its kernel, which the CPU's kernel refuses.
template <Tensor (*kernel)(const Tensor&, int64_t, bool)>
Tensor softmax(const Tensor& x, int64_t dim, std::optional<at::ScalarType> dtype) {
  return kernel(x.to(dtype.value_or(x.scalar_type())), dim, false);
}

// What torch asks a device: this one has one stream, and all its work is done at once.

struct CUDAHooks final : at::CUDAHooksInterface {
  explicit CUDAHooks(at::CUDAHooksArgs) {}
  void init() const override {}
  bool hasCUDA() const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return 1; }
  c10::DeviceIndex current_device() const override { return 0; }
  c10::DeviceIndex getCurrentDevice() const override { return 0; }
  int getNumGPUs() const override { return 1; }
  at::Generator getNewGenerator(c10::DeviceIndex) const override {
    return at::detail::createCPUGenerator();
  }
  at::Allocator* getPinnedMemoryAllocator() const override { return c10::GetAllocator(c10::kCPU); }
};

struct Guard final : c10::impl::NoOpDeviceGuardImpl<c10::DeviceType::CUDA> {
  c10::Device exchangeDevice(c10::Device) const override { return kGpu; }
  c10::Device getDevice() const override { return kGpu; }
  c10::Stream getStream(c10::Device) const noexcept override {
    return c10::Stream(c10::Stream::DEFAULT, kGpu);
  }
  void record(
      void**, const c10::Stream&, const c10::DeviceIndex, const c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
};

// DDP times its first steps. Torch's timer for GPUs would ask the driver for a stream.
struct Timer final : c10d::Timer {
  explicit Timer(c10::Device) {}
  std::optional<int64_t> measureDifference(Event, Event) override { return std::nullopt; }
};

}  // namespace

// A build of torch for CUDA loads after this file. It must not replace anything with the real thing.

namespace at {
C10_REGISTER_TYPED_CLASS_WITH_PRIORITY(
    CUDAHooksRegistry, "CUDAHooks", c10::REGISTRY_PREFERRED, CUDAHooks)
}

namespace c10d {
C10_REGISTER_TYPED_CLASS_WITH_PRIORITY(TimerRegistry, c10::kCUDA, c10::REGISTRY_PREFERRED, ::Timer)
}

torch::Library& torch::Library::_impl(const char* name, CppFunction&& f, _RegisterOrVerify how) & {
  if (dispatch_key_ == c10::DispatchKey::CUDA && ns_ == "aten" && std::strcmp(file_, __FILE__))
    return *this;
  using Impl = Library& (*)(Library*, const char*, CppFunction&&, _RegisterOrVerify);
  static auto original = reinterpret_cast<Impl>(dlsym(RTLD_NEXT, kImplSymbol));
  return original(this, name, std::move(f), how);
}

TORCH_LIBRARY_IMPL(_, CUDA, m) {
  m.fallback(torch::CppFunction::makeFromBoxedFunction<&run_on_host>());
}

TORCH_LIBRARY_IMPL(aten, CUDA, m) {
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_strided);
  m.impl("resize_", resize_);
  m.impl("copy_", copy_);
  m.impl("_local_scalar_dense", item);
  m.impl("as_strided", &at::native::as_strided_tensorimpl);
  m.impl("view", &at::native::view);
  m.impl("_reshape_alias", &at::native::_reshape_alias);
  m.impl("unfold", &at::native::unfold);
  m.impl("set_.source_Storage_storage_offset", &at::native::set_storage_cpu_);
  m.impl("_thnn_fused_lstm_cell", lstm_cell);
  // These let their scalar result grow and shrink, which `on_host` does not allow.
  for (auto name : {"mse_loss", "smooth_l1_loss"})
    m.impl(name, torch::CppFunction::makeFromBoxedFunction<&run_on_host>());
}

TORCH_LIBRARY_IMPL(aten, AutogradCUDA, m) {
  m.impl("softmax.int", softmax<at::_softmax>);
  m.impl("log_softmax.int", softmax<at::_log_softmax>);
  m.impl("_thnn_fused_lstm_cell", lstm_cell);
}

TORCH_LIBRARY_IMPL(c10d, CUDA, m) {
  for (auto name :
       {"allreduce_", "broadcast_", "send", "recv_", "allgather_", "_allgather_base_",
        "_reduce_scatter_base_", "alltoall_base_", "scatter_", "barrier"})
    m.impl(name, torch::CppFunction::makeFromBoxedFunction<&exchange>());
}

extern "C" {
void become_gpu() {
  c10::impl::registerDeviceGuard(c10::kCUDA, new Guard);
  c10::SetAllocator(c10::kCUDA, &memory);
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);  // it would ask the driver
}
long gpu_waits() { return waits.exchange(0); }
long gpu_bytes() { return held; }
long gpu_peak() { return peak.exchange(held); }
}
