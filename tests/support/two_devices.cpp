// SPDX-License-Identifier: Apache-2.0
// An accelerator for PyTorch with two devices and no memory. It notes which devices are used.
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <atomic>

namespace {
using c10::Device;
using c10::Stream;

thread_local c10::DeviceIndex selected = 0;
std::atomic<int> used{0};

struct TwoDevices final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return c10::DeviceType::PrivateUse1; }
  c10::DeviceIndex deviceCount() const noexcept override { return 2; }
  Device getDevice() const override { return Device(type(), selected); }
  void setDevice(Device device) const override {
    selected = device.index();
    used |= 1 << selected;
  }
  // As with CUDA, this creates no context.
  void uncheckedSetDevice(Device device) const noexcept override { selected = device.index(); }
  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }
  Stream getStream(Device device) const override { return Stream(Stream::DEFAULT, device); }
  Stream getNewStream(Device device, int) const override {
    return Stream(Stream::UNSAFE, device, 1);
  }
  Stream exchangeStream(Stream stream) const override { return getStream(stream.device()); }
  // CUDA's runtime creates a context on the thread's device, whichever device it waits for.
  void synchronizeStream(const Stream&) const override { used |= 1 << selected; }
};

C10_REGISTER_GUARD_IMPL(PrivateUse1, TwoDevices);
}  // namespace

// Returns a bit for each device that was used since the last call.
extern "C" int take_used_devices() { return used.exchange(0); }
