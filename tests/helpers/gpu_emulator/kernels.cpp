// Replaces torch's CUDA kernels with its CPU kernels, which can read the emulated GPU's memory.

#include <ATen/ATen.h>
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/native/transformers/attention.h>
#include <c10/cuda/CUDAStream.h>
#include <c10/util/hash.h>
#include <dlfcn.h>
#include <torch/library.h>

#include <cstring>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "streams.h"

namespace {

using at::Tensor;

constexpr auto kImplSymbol =
    "_ZNR5torch7Library5_implEPKcONS_11CppFunctionENS_17_RegisterOrVerifyE";

// Whether an operator only allocates, views or copies memory. Torch's own code for CUDA does that.
bool needs_no_kernel(const std::string& name) {
  static const std::set<std::string> names = {
      "_efficientzerotensor", "_local_scalar_dense", "_reshape_alias", "as_strided", "empty",
      "empty_strided", "is_set_to", "record_stream", "resize_", "set_", "unfold", "view",
      "view_as_complex", "view_as_real"};
  return names.contains(name.substr(0, name.find('.')));
}

void wait_for_current_stream() { emulator::wait_for(c10::cuda::getCurrentCUDAStream().stream()); }

// Return a CPU tensor that shares the memory of `x`.
Tensor on_host(const Tensor& x) {
  if (!x.is_cuda()) return x;
  auto options = x.options().device(at::kCPU);
  if (!x.numel()) return at::empty(x.sizes(), options);  // an operation may let it grow
  auto y = at::from_blob(x.data_ptr(), x.sizes(), x.strides(), [x](void*) {}, options);
  y._set_conj(x.is_conj());
  y._set_neg(x.is_neg());
  return y;
}

// Return a CPU generator that is seeded from the state of `generator`, and advance that state.
at::Generator on_host(at::Generator generator) {
  TORCH_CHECK(generator.device().is_cuda(), "Expected a 'cuda' device type for generator");
  const uint64_t offset = generator.get_offset();
  generator.set_offset(offset + 4);  // torch requires a multiple of 4
  return at::detail::createCPUGenerator(c10::get_hash(generator.current_seed(), offset));
}

// Copy the result of a CPU kernel into memory from torch's CUDA allocator.
Tensor on_gpu(const Tensor& x) {
  if (!x.defined() || x.is_cuda()) return x;
  auto y = at::empty_like(x, x.options().device(at::kCUDA));
  on_host(y).copy_(x);
  return y;
}

// Return `value` with each tensor replaced.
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

// Run `operation` with its CPU kernel, but refuse tensors on different devices.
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
    else if (value.isGenerator()) value = on_host(value.toGenerator());
    else if (value.isList() && takes_host_indices(name)) value = each(value, replace_index);
    else value = each(value, replace);
  }
  TORCH_CHECK(
      !has_others || given.empty(), "Expected all tensors to be on the same device in ", name);
  if (needs_wait) emulator::count_wait();
  wait_for_current_stream();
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

Tensor& copy_(Tensor& self, const Tensor& source, bool non_blocking) {
  if (source.is_cuda() != self.is_cuda() && !non_blocking) emulator::count_wait();
  wait_for_current_stream();
  on_host(self).copy_(on_host(source));
  return self;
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

}  // namespace

// This library is preloaded, so the next two functions take the place of torch's.

// cuDNN's operators have no CPU kernels.
bool at::Context::userEnabledCuDNN() const { return false; }

// Skip the registration of torch's CUDA kernels, so that the fallback below runs instead.
torch::Library& torch::Library::_impl(const char* name, CppFunction&& f, _RegisterOrVerify how) & {
  const bool is_for_cuda = dispatch_key_ == c10::DispatchKey::CUDA && ns_ == "aten";
  if (is_for_cuda && std::strcmp(file_, __FILE__) && !needs_no_kernel(name)) return *this;
  using Impl = Library& (*)(Library*, const char*, CppFunction&&, _RegisterOrVerify);
  static auto original = reinterpret_cast<Impl>(dlsym(RTLD_NEXT, kImplSymbol));
  return original(this, name, std::move(f), how);
}

TORCH_LIBRARY_IMPL(_, CUDA, m) {
  m.fallback(torch::CppFunction::makeFromBoxedFunction<&run_on_host>());
}

TORCH_LIBRARY_IMPL(aten, CUDA, m) {
  m.impl("copy_", copy_);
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

// Fused attention has no CPU kernels. Call this after torch has registered its choice of kernels.
extern "C" void disable_fused_attention() {
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);
}
