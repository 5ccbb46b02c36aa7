//! Opens a TUN device with segmentation offload, so that one read or write moves up to 64 KiB.

#![allow(unsafe_code, reason = "a TUN device can only be set up with ioctl calls")]

use std::ffi::{c_int, c_uint};
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;

use anyhow::{Context, ensure};
use rustix::fs::OFlags;
use rustix::ioctl::{IntegerSetter, Opcode, Updater, ioctl, opcode};

// From linux/if_tun.h.
const TUNSETIFF: Opcode = opcode::write::<c_int>(b'T', 202);
const TUNSETOFFLOAD: Opcode = opcode::write::<c_uint>(b'T', 208);
const IFF_TUN: u16 = 0x0001;
const IFF_NO_PI: u16 = 0x1000;
const IFF_VNET_HDR: u16 = 0x4000;
const TUN_F_CSUM: usize = 0x01;
const TUN_F_TSO4: usize = 0x02;
const TUN_F_USO4: usize = 0x20;
const TUN_F_USO6: usize = 0x40;

/// `struct ifreq`, with the flags as the member of its union.
#[repr(C, align(8))]
struct InterfaceRequest {
    name: [u8; 16],
    flags: u16,
    padding: [u8; 22],
}

/// Creates the device, which exists until the non-blocking file is closed. Each packet begins with a `virtio_net_hdr`.
pub fn open(name: &str) -> anyhow::Result<File> {
    let file = File::options()
        .read(true)
        .write(true)
        .custom_flags(OFlags::NONBLOCK.bits().cast_signed())
        .open("/dev/net/tun")
        .context("can not open /dev/net/tun")?;
    let mut request =
        InterfaceRequest { name: [0; 16], flags: IFF_TUN | IFF_NO_PI | IFF_VNET_HDR, padding: [0; 22] };
    ensure!(name.len() < request.name.len(), "the device name {name} is too long");
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: TUNSETIFF reads and writes one `struct ifreq`, and `request` has its layout and at least its size.
    unsafe { ioctl(&file, Updater::<TUNSETIFF, _>::new(&mut request)) }
        .context("can not create a TUN device")?;
    // The kernel enables UDP offload only for both IP versions together.
    let offloads = TUN_F_CSUM | TUN_F_TSO4 | TUN_F_USO4 | TUN_F_USO6;
    // SAFETY: TUNSETOFFLOAD takes its flags by value and touches no memory.
    unsafe { ioctl(&file, IntegerSetter::<TUNSETOFFLOAD>::new_usize(offloads)) }
        .context("can not enable TCP and UDP offload on the TUN device, which needs Linux 6.2")?;
    Ok(file)
}
