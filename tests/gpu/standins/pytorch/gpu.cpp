// Gives PyTorch the device "cuda" or "mps". See standin/__init__.py.
//
// A tensor on the GPU has the GPU's device and dispatch keys, and lies in ordinary memory. For one
// operation its labels are changed to "cpu", the CPU's kernel runs, and the labels are changed back.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/MPSHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <atomic>
#include <set>

namespace {
using c10::Device, c10::DeviceType, c10::IValue, at::Tensor;
using Names = std::set<std::string>;

DeviceType kind = DeviceType::CUDA;
// How often the host has waited for the GPU.
std::atomic<long> waits;
// The bytes that were copied to the GPU, and from it.
std::atomic<long> uploaded, downloaded;
// The bytes on the GPU, and the most that it takes. 0: no limit.
std::atomic<long> held, limit;
std::recursive_mutex one_at_a_time;

Device gpu() { return Device(kind, 0); }

at::Generator& generator() {
  static auto* only = new at::Generator(at::detail::createCPUGenerator(1));
  return *only;
}

// ---- memory

struct Block {
  c10::DataPtr memory;
  long bytes;
};

void release(void* pointer) {
  held -= static_cast<Block*>(pointer)->bytes;
  delete static_cast<Block*>(pointer);
}

void count_memory(c10::StorageImpl& storage) {
  auto& data = storage.mutable_data_ptr();
  if (data.get_deleter() == release) return;
  void* start = data.get();
  auto* block = new Block{std::move(data), static_cast<long>(storage.nbytes())};
  data = c10::DataPtr(start, block, release, gpu());
  held += block->bytes;
}

void label(const Tensor& tensor, Device device) {
  auto* impl = tensor.unsafeGetTensorImpl();
  TORCH_CHECK_NOT_IMPLEMENTED(impl->has_storage(), "the stand-in has no sparse tensors");
  c10::Storage storage = impl->storage();
  if (!device.is_cpu()) count_memory(*storage.unsafeGetStorageImpl());
  storage.mutable_data_ptr().unsafe_set_device(device);
  bool allowed = impl->allow_tensor_metadata_change();
  impl->set_allow_tensor_metadata_change(true);
  impl->set_storage_keep_dtype(storage);
  impl->set_allow_tensor_metadata_change(allowed);
  impl->_change_backend_component_keys(device);
}

// ---- operations

// The size or the value of their result decides what the host does next.
const Names WAITING = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "bincount",
                       "_unique", "_unique2", "unique_dim", "unique_consecutive", "repeat_interleave"};
const Names INDEXING = {"index", "_index_put_impl_"};

void add_tensors(const IValue& value, std::vector<Tensor>& found) {
  if (value.isTensor() && value.toTensor().defined()) found.push_back(value.toTensor());
  if (value.isList())
    for (const IValue& one : value.toListRef()) add_tensors(one, found);
}

long bytes_of(const Tensor& tensor) { return tensor.numel() * tensor.element_size(); }

// Refuses what a GPU refuses, and counts the waits and the copied bytes.
void check(const std::string& name, const std::vector<Tensor>& tensors, c10::ArrayRef<IValue> given,
           bool changes_first) {
  if (name == "copy_" && tensors[0].is_cpu() != tensors[1].is_cpu()) {
    const Tensor& on_the_gpu = tensors[0].is_cpu() ? tensors[1] : tensors[0];
    // Without non_blocking, PyTorch waits for the stream after each copy, in both directions.
    bool non_blocking = given[2].toBool();
    if (on_the_gpu.numel() && !non_blocking) ++waits;
    (tensors[0].is_cpu() ? downloaded : uploaded) += on_the_gpu.nbytes();
    return;
  }
  for (size_t i = 0; i < tensors.size(); ++i) {
    const Tensor& one = tensors[i];
    bool is_index = i > 0 && INDEXING.count(name) && !one.is_floating_point();
    bool is_mask = is_index && one.dim() && one.scalar_type() == at::kBool;
    if (is_mask && !one.is_cpu()) ++waits;
    if (!one.is_cpu() || (one.dim() == 0 && !(i == 0 && changes_first))) continue;
    TORCH_CHECK(is_index, "Expected all tensors to be on the same device, but found at least two "
                "devices, ", gpu(), " and cpu! (", name, ")");
    ++waits;  // the index is copied to the GPU
  }
  if (WAITING.count(name)) ++waits;
}

void swap_generators() {
  at::Generator host = at::detail::getDefaultCPUGenerator();
  Tensor state = host.get_state();
  host.set_state(generator().get_state());
  generator().set_state(state);
}

void on_gpu(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& schema = op.schema();
  std::string name = schema.name().substr(schema.name().find("::") + 2);
  size_t first = stack->size() - schema.arguments().size();
  std::vector<Tensor> tensors, relabelled, results;
  for (size_t i = first; i < stack->size(); ++i) {
    IValue& value = (*stack)[i];
    add_tensors(value, tensors);
    if (value.isDevice() && value.toDevice().type() == kind) value = Device(c10::kCPU);
    if (value.isStorage())  // for set_, whose tensor gives the storage its label back
      value.toStorage().mutable_data_ptr().unsafe_set_device(c10::kCPU);
    TORCH_CHECK(!value.isGenerator(), "Expected a '", kind, "' device type for generator but found 'cpu'");
  }
  const auto* alias = schema.arguments().empty() ? nullptr : schema.arguments()[0].alias_info();
  bool is_view = alias && !alias->isWrite();
  auto given = c10::ArrayRef<IValue>(*stack).slice(first);
  check(name, tensors, given, alias && alias->isWrite());

  std::lock_guard lock(one_at_a_time);
  c10::impl::ExcludeDispatchKeyGuard below(c10::autograd_dispatch_keyset_with_ADInplaceOrView |
                                           c10::autocast_dispatch_keyset);
  bool draws = op.hasTag(at::Tag::nondeterministic_seeded);
  for (const Tensor& one : tensors) {
    if (one.is_cpu()) continue;
    relabelled.push_back(one);
    label(one, c10::kCPU);
  }
  if (draws) swap_generators();
  auto undo = [&] {
    if (draws) swap_generators();
    for (const Tensor& one : relabelled) label(one, gpu());
  };
  try {
    op.callBoxed(stack);
  } catch (...) {
    undo();
    throw;
  }
  undo();
  for (size_t i = first; i < stack->size(); ++i) add_tensors((*stack)[i], results);
  for (const Tensor& one : results) {
    auto is_same = [&](const Tensor& other) { return one.is_same(other); };
    if (std::any_of(tensors.begin(), tensors.end(), is_same)) continue;
    TORCH_CHECK_TYPE(kind != DeviceType::MPS || one.scalar_type() != at::kDouble,
                     "Cannot convert a MPS Tensor to float64 dtype as the MPS framework doesn't "
                     "support float64. Please use float32 instead.");
    label(one, gpu());
    TORCH_CHECK_WITH(OutOfMemoryError, is_view || !limit || held <= limit,
                     "CUDA out of memory. Tried to allocate ", bytes_of(one),
                     " bytes. GPU 0 has a total capacity of ", limit.load(), " bytes.");
  }
}

// ---- what PyTorch asks of a device

template <DeviceType Kind>
struct Guard : c10::impl::NoOpDeviceGuardImpl<Kind> {
  static c10::Stream stream() { return c10::Stream(c10::Stream::DEFAULT, gpu()); }
  Device exchangeDevice(Device) const override { return gpu(); }
  Device getDevice() const override { return gpu(); }
  c10::Stream getStream(Device) const noexcept override { return stream(); }
  c10::Stream getDefaultStream(Device) const override { return stream(); }
  c10::Stream exchangeStream(c10::Stream) const noexcept override { return stream(); }
  void record(void**, const c10::Stream&, c10::DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void synchronizeDevice(c10::DeviceIndex) const override { ++waits; }
};

template <class Base>
struct Hooks : Base {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return 1; }
  c10::DeviceIndex getCurrentDevice() const override { return 0; }
  c10::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex) const override { return generator(); }
};

struct CudaHooks : Hooks<at::CUDAHooksInterface> {
  bool hasCUDA() const override { return true; }
};

struct MpsHooks : Hooks<at::MPSHooksInterface> {
  bool hasMPS() const override { return true; }
  bool isOnMacOSorNewer(unsigned, unsigned) const override { return true; }
};

template <class Replacement>
void replace_cuda_hooks() {
  auto make = [](auto) { return std::make_unique<Replacement>(); };
  at::CUDAHooksRegistry()->Register("CUDAHooks", make, c10::REGISTRY_PREFERRED);
}
}  // namespace

// Call this before PyTorch is imported, because PyTorch asks only once for its hooks.
extern "C" void standin_start(int is_mps) {
  if (is_mps) {
    kind = DeviceType::MPS;
    replace_cuda_hooks<at::CUDAHooksInterface>();  // PyTorch refuses to have both
    at::MPSHooksRegistry()->Register("MPSHooks", [] { return std::make_unique<MpsHooks>(); });
    c10::impl::DeviceGuardImplRegistrar(kind, new Guard<DeviceType::MPS>);
  } else {
    replace_cuda_hooks<CudaHooks>();
    c10::impl::DeviceGuardImplRegistrar(kind, new Guard<DeviceType::CUDA>);
  }
  auto key = is_mps ? c10::DispatchKey::MPS : c10::DispatchKey::CUDA;
  auto kernel = [] { return torch::CppFunction::makeFromBoxedFunction<on_gpu>(); };
  (new torch::Library(torch::Library::IMPL, "_", key, __FILE__, __LINE__))->fallback(kernel());
  // Otherwise PyTorch would take these operations apart, though a GPU has one kernel for each.
  auto* aten = new torch::Library(torch::Library::IMPL, "aten", key, __FILE__, __LINE__);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const auto& name : dispatcher.getAllOpNames()) {
    if (!name.name.starts_with("aten::")) continue;
    auto op = *dispatcher.findOp(name);
    bool has_own = op.hasKernelForDispatchKey(c10::DispatchKey::CPU) || op.hasKernelForDispatchKey(key) ||
                   name.name == "aten::copy_" ||
                   name.name.starts_with("aten::convolution") ||
                   (!is_mps && name.name.starts_with("aten::_foreach_"));
    if (has_own && !op.hasKernelForDispatchKey(c10::DispatchKey::CompositeImplicitAutograd))
      aten->impl(c10::toString(name).c_str(), kernel());
  }
}

extern "C" void standin_wait() { ++waits; }
extern "C" long standin_waits() { return waits; }
extern "C" long standin_uploaded() { return uploaded; }
extern "C" long standin_downloaded() { return downloaded; }
extern "C" long standin_held() { return held; }
extern "C" void standin_limit(long bytes) { limit = bytes; }
extern "C" void standin_generator(c10::GeneratorImpl* given) {
  generator() = at::Generator(c10::intrusive_ptr<c10::GeneratorImpl>::reclaim_copy(given));
}
