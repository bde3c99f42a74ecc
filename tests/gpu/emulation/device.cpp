// An emulated CUDA device: host memory and CPU kernels under the CUDA dispatch key. device.py assigns rules to operators.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/CachingHostAllocator.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

#include <map>
#include <utility>

using at::Tensor;
using namespace c10;
using Lock = std::lock_guard<std::recursive_mutex>;

enum Rule { EXACT = 1, INDEX = 2, DIRECT = 4, WAITS = 8, RANDOM = 16, FLOATS = 32, FREE = 64, COPY = 128, ANY = 256 };
enum Count { OPS, SYNCS, UPLOADS, UP_BYTES, DOWN_BYTES, BYTES, PEAK, TOUCHED, RACES, NUM_COUNTS };
extern "C" {
std::atomic<int64_t> counts[NUM_COUNTS];
void (*observer)(int, const char*) = nullptr;
int64_t capacity = INT64_MAX;  // bytes, of all devices together
bool pending_error = false;    // a runtime call failed: the next kernel launch reports and clears the error
}

namespace {
constexpr int DEVICES = 8;
thread_local DeviceIndex current = 0;
thread_local int depth = 0;  // inside a foreach op, which counts once
auto& mutex = *new std::recursive_mutex;

void note(Count what, const char* op) {
  if (depth) return;
  counts[what]++;
  if (observer) observer(what, op);
}

// ---------------------------------------------------------------------------------------------------------- memory

DataPtr on_device(Storage host, Device device) {
  TORCH_CHECK_WITH(OutOfMemoryError, counts[BYTES] + (int64_t)host.nbytes() <= capacity,
                   "CUDA out of memory. Tried to allocate ", host.nbytes(), " bytes.");
  counts[TOUCHED] |= 1 << device.index();
  counts[PEAK] = std::max<int64_t>(counts[PEAK], counts[BYTES] += host.nbytes());
  auto free = [](void* held) { counts[BYTES] -= ((Storage*)held)->nbytes(), delete (Storage*)held; };
  return {host.mutable_data(), new Storage(host), free, device};
}
Storage host_bytes(size_t size) { return Storage({}, size, GetDefaultCPUAllocator(), true); }

struct Memory : Allocator {
  DataPtr allocate(size_t size) override { return on_device(host_bytes(size), {kCUDA, current}); }
  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
} memory;

auto& pinned = *new std::map<const char*, size_t>;
bool is_pinned(const void* address) {
  Lock lock(mutex);
  auto after = pinned.upper_bound((const char*)address);
  return after != pinned.begin() && (--after, address < after->first + after->second);
}
extern "C" void pin(const char* address, size_t size) {  // size 0 undoes it
  Lock lock(mutex);
  size ? void(pinned[address] = size) : void(pinned.erase(address));
}
struct PinnedMemory : Memory {
  DataPtr allocate(size_t size) override {
    void* data = memset(aligned_alloc(64, size / 64 * 64 + 64), 0xFF, size);  // NaN until written
    pin((char*)data, size + 1);
    return {data, data, [](void* data) { pin((char*)data, 0), free(data); }, kCPU};
  }
} pinned_memory;

Tensor shaped(Storage storage, DispatchKey key, const Tensor& like) {
  Tensor made = at::detail::make_tensor<TensorImpl>(std::move(storage), DispatchKeySet(key), like.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  made._set_conj(like.is_conj()), made._set_neg(like.is_neg());
  return made;
}

// The tensors of one call as CPU tensors over the same memory, and the way back.
struct Aliases {
  std::vector<std::pair<Storage, Storage>> storages;  // device, host
  std::vector<std::pair<Tensor, Tensor>> tensors;

  Tensor down(const Tensor& tensor) {
    if (!tensor.is_cuda()) return tensor;
    for (auto& [there, here] : tensors) if (there.is_same(tensor)) return here;
    Storage host, own = tensor.storage();
    for (auto& [there, here] : storages) if (there.is_alias_of(own)) host = here;
    if (!host) {
      DataPtr data(own.mutable_data(), new Storage(own), [](void* held) { delete (Storage*)held; }, kCPU);
      host = Storage({}, own.nbytes(), std::move(data), GetDefaultCPUAllocator(), true);
      storages.emplace_back(own, host);
    }
    return tensors.emplace_back(tensor, shaped(host, DispatchKey::CPU, tensor)).second;
  }
  void follow_resizes() {
    for (auto& [there, here] : storages)
      if (there.data() != here.data())
        there.set_data_ptr_noswap(on_device(here, there.device())), there.set_nbytes(here.nbytes());
    for (auto& [there, here] : tensors)
      if (there.sizes() != here.sizes() || there.strides() != here.strides())
        there.unsafeGetTensorImpl()->set_sizes_and_strides(here.sizes(), here.strides(), here.storage_offset());
  }
  Tensor up(const Tensor& tensor, Device device) {
    for (auto& [there, here] : tensors) if (here.is_same(tensor)) return there;
    Storage host = tensor.storage();
    for (auto& [there, here] : storages) if (here.is_alias_of(host)) return shaped(there, DispatchKey::CUDA, tensor);
    return shaped(Storage({}, host.nbytes(), on_device(host, device), &memory, true), DispatchKey::CUDA, tensor);
  }
};

IValue mapped(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(change(value.toTensor())) : value;
  if (!value.isList() || value.isIntList()) return value;
  impl::GenericList list(value.toList().elementType());
  for (auto& item : value.toListRef()) list.push_back(mapped(item, change));
  return list;
}

// ---------------------------------------------------------------------- asynchronous copies finish at the next sync

struct Copy { Tensor host, numbers; bool is_download; };
auto& under_way = *new std::vector<Copy>;

void finish(size_t first_ones) {
  InferenceMode unrecorded;
  for (size_t i = 0; i < first_ones; i++) {
    auto& [host, numbers, is_download] = under_way[i];
    if (is_download) host.copy_(numbers);
    else if (memcmp(host.const_data_ptr(), numbers.const_data_ptr(), host.nbytes())) counts[RACES]++;
  }
  under_way.erase(under_way.begin(), under_way.begin() + first_ones);
}
extern "C" void synchronize(const char* op) {
  note(SYNCS, op);
  Lock lock(mutex);
  if (!under_way.empty()) finish(under_way.size());
}

void copy(const Tensor& to, const Tensor& from, bool non_blocking) {
  Aliases aliases;
  Tensor target = aliases.down(to), source = aliases.down(from);
  if (to.is_cuda() == from.is_cuda() || !to.numel()) return void(target.copy_(source));
  Tensor host = to.is_cuda() ? from : to;
  host = shaped(host.storage(), DispatchKey::CPU, host);
  counts[to.is_cuda() ? UP_BYTES : DOWN_BYTES] += to.nbytes();
  if (to.is_cuda()) note(UPLOADS, "upload");
  if (non_blocking && host.is_contiguous() && is_pinned(host.const_data_ptr())) {
    Lock lock(mutex);
    for (size_t i = under_way.size(); to.is_cuda() && i > 0; i--)  // the stream keeps the order of copies
      if (under_way[i - 1].is_download && under_way[i - 1].host.const_data_ptr() == host.const_data_ptr()) {
        finish(i);
        break;
      }
    under_way.push_back({host, source.clone(), !to.is_cuda()});
    if (!to.is_cuda()) return;
  } else if (!non_blocking || !to.is_cuda()) {
    synchronize(to.is_cuda() ? "blocking upload" : "download");
  }
  target.copy_(source);
}

// ------------------------------------------------------------- generators: a seed and an offset, 16 bytes as CUDA's

struct Counter : GeneratorImpl {
  uint64_t state[2] = {default_rng_seed_val, 0};
  Counter(DeviceIndex index) : GeneratorImpl({kCUDA, index}, DispatchKeySet(DispatchKey::CUDA)) {}
  void set_current_seed(uint64_t seed) override { state[0] = seed, state[1] = 0; }
  void set_offset(uint64_t offset) override { state[1] = offset; }
  uint64_t get_offset() const override { return state[1]; }
  uint64_t current_seed() const override { return state[0]; }
  uint64_t seed() override { return set_current_seed(c10::detail::getNonDeterministicRandom()), state[0]; }
  void set_state(const TensorImpl& given) override {
    at::detail::check_rng_state(given);
    TORCH_CHECK(given.numel() == 16, "RNG state is wrong size");
    memcpy(state, given.data(), 16);
  }
  intrusive_ptr<TensorImpl> get_state() const override {
    auto made = make_intrusive<TensorImpl>(host_bytes(16), DispatchKeySet(DispatchKey::CPU), scalarTypeToTypeMeta(kByte));
    made->set_sizes_contiguous({16});
    memcpy(made->mutable_data(), state, 16);
    return made;
  }
  GeneratorImpl* clone_impl() const override {
    auto* made = new Counter(device_.index());
    return memcpy(made->state, state, 16), made;
  }
  uint64_t next() { return ((state[0] ^ state[0] >> 32) * 0x9E3779B97F4A7C15 + (state[1] += 4) * 0xD1B54A32D192ED03) >> 32; }
};
auto& generators = *new std::vector<at::Generator>;

struct Drawing {  // seeds the CPU generator from a device generator for one call
  at::Generator cpu = at::detail::getDefaultCPUGenerator();
  intrusive_ptr<TensorImpl> before = cpu.unsafeGetGeneratorImpl()->get_state();
  Drawing(at::Generator from) { cpu.set_current_seed(from.get<Counter>()->next()); }
  ~Drawing() { cpu.unsafeGetGeneratorImpl()->set_state(*before); }
};

// --------------------------------------------------------------------------------------------------------- kernels

struct Kernel : OperatorKernel {
  int rules;
  Kernel(int rules) : rules(rules) {}

  void operator()(const OperatorHandle& op, DispatchKeySet, Stack* stack) {
    auto& declared = op.schema().arguments();
    const char* name = op.schema().name().c_str();
    size_t size = declared.size(), first = stack->size() - size;
    IValue* given = stack->data() + first;
    if (!(rules & FREE)) note(OPS, name);
    if (rules & COPY) return copy(given[0].toTensor(), given[1].toTensor(), given[2].toBool()), stack->resize(first + 1);
    TORCH_CHECK(rules & FREE || !std::exchange(pending_error, false), "CUDA error: left by an earlier runtime call");
    if (rules & DIRECT) {
      struct Inside { Inside() { depth++; } ~Inside() { depth--; } } inside;
      return op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
    }
    Device device(kCUDA);
    for (size_t i = 0; i < size && !device.has_index(); i++) {
      if (given[i].isDevice()) device = given[i].toDevice();
      mapped(given[i], [&](auto& tensor) { return device = tensor.is_cuda() ? tensor.device() : device, tensor; });
    }
    if (!device.has_index()) device = {kCUDA, current};
    at::Generator generator = generators[device.index()];
    Aliases aliases;
    for (size_t i = 0; i < size; i++) {
      bool is_written = declared[i].alias_info() && declared[i].alias_info()->isWrite();
      bool is_index = rules & INDEX && i == 1;
      if (given[i].isDevice()) given[i] = Device(kCPU);
      if (given[i].isGenerator()) {
        generator = given[i].toGenerator(), given[i] = IValue();
        TORCH_CHECK(generator.device().is_cuda(), "Expected a 'cuda' device type for generator but found 'cpu'");
      }
      given[i] = mapped(given[i], [&](auto& tensor) {
        bool is_scalar = !tensor.dim() && !is_written && !(rules & EXACT);
        TORCH_CHECK(tensor.device() == device || rules & ANY || (tensor.is_cpu() && (is_scalar || is_index)),
                    "Expected all tensors to be on the same device, but `", declared[i].name(), "` ", tensor.sizes(),
                    " of ", name, " is on ", tensor.device(), ", others on ", device);
        TORCH_CHECK(!(rules & FLOATS) || tensor.is_floating_point() || tensor.is_complex(),
                    name, " on CUDA is not implemented for ", tensor.scalar_type());
        if (is_index && tensor.is_cpu()) note(UPLOADS, "index"), synchronize("blocking upload of an index");
        else if (is_index && tensor.scalar_type() == kBool) synchronize("mask as an index");
        return aliases.down(tensor);
      });
    }
    if (rules & WAITS) synchronize(name);
    std::optional<Drawing> drawing;
    if (rules & RANDOM) drawing.emplace(generator);
    op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
    aliases.follow_resizes();
    for (size_t i = first; i < stack->size(); i++)
      (*stack)[i] = mapped((*stack)[i], [&](auto& tensor) { return aliases.up(tensor, device); });
  }
};

// ------------------------------------------------------------------------------- what torch asks a device's runtime

struct Guard : impl::NoOpDeviceGuardImpl<kCUDA> {
  Device getDevice() const override { return {kCUDA, current}; }
  Device exchangeDevice(Device device) const override { Device old = getDevice(); return setDevice(device), old; }
  void setDevice(Device device) const override { uncheckedSetDevice(device); }
  void uncheckedSetDevice(Device device) const noexcept override { if (device.has_index()) current = device.index(); }
  Stream getStream(Device d) const noexcept override { return Stream(Stream::DEFAULT, d.has_index() ? d : getDevice()); }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream getNewStream(Device device, int) const override { return getStream(device); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const noexcept override { return stream; }
  DeviceIndex deviceCount() const noexcept override { return DEVICES; }
  void record(void**, const Stream&, DeviceIndex, EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void synchronizeStream(const Stream&) const override { synchronize("synchronize"); }
  void synchronizeDevice(DeviceIndex) const override { synchronize("synchronize"); }
};

struct Hooks : at::CUDAHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  int getNumGPUs() const override { return DEVICES; }
  DeviceIndex deviceCount() const override { return DEVICES; }
  DeviceIndex current_device() const override { return current; }
  DeviceIndex getCurrentDevice() const override { return current; }
  bool isPinnedPtr(const void* address) const override { return is_pinned(address); }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned_memory; }
  Allocator* getCUDADeviceAllocator() const override { return &memory; }
  const at::Generator& getDefaultGenerator(DeviceIndex i) const override { return generators[i < 0 ? current : i]; }
  at::Generator getNewGenerator(DeviceIndex index) const override {  // the first ones are the default generators
    auto made = at::make_generator<Counter>(index);
    if (generators.size() < DEVICES) generators.push_back(made);
    return made;
  }
};

struct Timer : c10d::Timer {  // DDP's
  std::optional<int64_t> measureDifference(Event, Event) override { return 0; }
};
}  // namespace

extern "C" {
int get_device() { return current; }
void set_device(int index) { current = index; }

void resize(StorageImpl* storage, size_t size) {
  DataPtr data = on_device(host_bytes(size), storage->device());
  if (size_t kept = std::min(size, storage->nbytes())) memcpy(data.get(), storage->data(), kept);
  storage->set_data_ptr_noswap(std::move(data)), storage->set_nbytes(size);
}

void install() {
  new ((void*)&at::detail::getCUDAHooks()) Hooks;  // made once by torch, and without fields
  impl::registerDeviceGuard(kCUDA, new Guard);
  SetAllocator(kCUDA, &memory, 255);
  at::setHostAllocator(kCUDA, nullptr, 255);  // then torch asks the hooks
  c10d::TimerRegistry()->Register(kCUDA, [](Device) { return std::make_unique<Timer>(); }, REGISTRY_PREFERRED);
}

void replace(const char* name, const char* overload, int rules) {
  struct Silent : WarningHandler { void process(const Warning&) override {} } silent;
  WarningUtils::WarningHandlerGuard guard(&silent);
  auto kernel = KernelFunction::makeFromBoxedFunctor(std::make_unique<Kernel>(rules));
  new auto(Dispatcher::singleton().registerImpl({name, overload}, DispatchKey::CUDA, kernel, {}, nullptr, "emulated CUDA"));
}
}
