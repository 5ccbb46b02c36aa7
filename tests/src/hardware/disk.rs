//! A disk whose syncs take a given time, and overlap within its limits.
//!
//! A sync is an `fsync`, an `fdatasync`, or a write to a file with `O_DSYNC`. The real disk is not synced, and reads are not
//! delayed. The [block device of the power cuts](crate::power) can not serve for this, because it has one flush in flight at most.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::delay::{Delay, Operation};
use super::kernel::{self, Readiness};
use super::seccomp::{Kind, Listener, Syscall};
use crate::spawn::Starter;

/// A larger write takes several operations, as on cloud volumes.
const OPERATION_BYTES_MAX: u64 = 256 << 10;

/// What a disk can do in a second. Limits need Linux 6.5, and files that are not on tmpfs, which has no dirty pages.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A sync is one operation for each 256 KiB, and at least one.
    pub operations_per_second: u32,
    /// A sync writes the dirty pages of its file.
    pub bytes_per_second: u32,
}

impl Limits {
    /// For how long a request keeps the next one from starting.
    fn service_time(self, bytes: u64) -> Duration {
        let operations = bytes.div_ceil(OPERATION_BYTES_MAX).max(1);
        (Duration::from_secs(operations) / self.operations_per_second)
            .max(Duration::from_secs(bytes) / self.bytes_per_second)
    }
}

/// The disk of everything that its [`starter`](Self::starter) runs.
#[derive(Debug)]
pub struct Disk {
    starter: Starter,
}

impl Disk {
    pub(super) fn start(delay: Arc<Delay>, limits: Option<Limits>) -> Result<Self> {
        let starter = Starter::new();
        let listener = starter
            .run(|| Listener::install().context("install a seccomp filter, which needs Linux 5.19"))?;
        let device = Device {
            listener,
            delay,
            limits,
            busy_until: Instant::now(),
            in_flight: BTreeMap::new(),
            received: 0,
        };
        std::thread::Builder::new().name("disk".into()).spawn(move || {
            if let Err(error) = device.serve() {
                eprintln!("the emulated disk failed: {error}");
            }
        })?;
        Ok(Self { starter })
    }

    /// The thread that uses this disk, as do the threads and programs that it starts.
    #[must_use]
    pub fn starter(&self) -> &Starter {
        &self.starter
    }
}

struct Device {
    listener: Listener,
    delay: Arc<Delay>,
    limits: Option<Limits>,
    busy_until: Instant,
    /// By the time of their end, and then by arrival.
    in_flight: BTreeMap<(Instant, u64), (Syscall, Operation)>,
    received: u64,
}

impl Device {
    /// Returns when the disk's last user has exited.
    fn serve(mut self) -> io::Result<()> {
        kernel::wake_on_time();
        loop {
            match self.listener.wait(self.in_flight.first_key_value().map(|((due, _), _)| *due))? {
                Readiness::Readable => self.receive(),
                Readiness::NotYet => {}
                Readiness::Closed => break,
            }
            let now = Instant::now();
            while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= now) {
                let (call, operation) = entry.remove();
                self.delay.end(operation);
                if call.kind == Kind::Sync {
                    self.listener.succeed(&call);
                } else {
                    self.listener.resume(&call);
                }
            }
        }
        self.in_flight.into_values().for_each(|(_, operation)| self.delay.end(operation));
        Ok(())
    }

    fn receive(&mut self) {
        let Some(call) = self.listener.receive() else { return };
        let accepted = match call.kind {
            Kind::Open { path_at } => self.listener.open(&call, path_at),
            Kind::WriteBack => self.reserve(&call).map(|_| self.listener.succeed(&call)),
            Kind::Sync | Kind::Write | Kind::WriteVector => match self.reserve(&call) {
                Ok(start) => return self.begin(call, start),
                Err(error) => Err(error),
            },
        };
        if let Err(error) = accepted {
            self.listener.fail(&call, &error);
        }
    }

    /// Charges a call to the limits, and returns when the disk starts on it. An idle disk saves up no credit.
    fn reserve(&mut self, call: &Syscall) -> io::Result<Instant> {
        let now = Instant::now();
        let Some(limits) = self.limits else { return Ok(now) };
        let start = self.busy_until.max(now);
        self.busy_until = start + limits.service_time(call.take_bytes()?);
        Ok(start)
    }

    fn begin(&mut self, call: Syscall, start: Instant) {
        let operation = self.delay.begin();
        self.received += 1;
        self.in_flight
            .insert((self.busy_until.max(start + operation.length), self.received), (call, operation));
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{IoSlice, Write as _};
    use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

    use super::*;
    use crate::hardware::Hardware;
    use crate::place::Dir;

    /// Counts the syncs of `work` on a new file, which must write "ab".
    fn check(flags: i32, work: fn(File) -> io::Result<()>, expected: u32) {
        let (hardware, dir) = (Hardware::default(), Dir::new("hardware").unwrap());
        let (disk, path) = (hardware.disk().unwrap(), dir.path().join("file"));
        let job =
            move || Ok(work(File::options().write(true).create_new(true).custom_flags(flags).open(path)?)?);

        let syncs = hardware.syncs.count(|| disk.starter().run(job)).unwrap();

        assert_eq!(syncs, expected);
        assert_eq!(std::fs::read(dir.path().join("file")).unwrap(), b"ab");
    }

    #[test]
    fn every_way_to_wait_for_the_disk_is_a_sync_and_a_plain_write_is_none() {
        check(0, |mut file| file.write_all(b"ab"), 0);
        check(
            0,
            |mut file| file.write_all(b"ab").and_then(|()| file.sync_data()).and_then(|()| file.sync_all()),
            2,
        );
        check(libc::O_SYNC, |mut file| file.write_all(b"a").and_then(|()| file.write_all_at(b"b", 1)), 2);
        check(
            libc::O_DSYNC,
            |mut file| file.write_vectored(&[IoSlice::new(b"a"), IoSlice::new(b"b")]).map(drop),
            1,
        );
    }

    #[test]
    fn a_request_is_held_to_the_stricter_limit() {
        let limits = Limits { operations_per_second: 100, bytes_per_second: 20_000_000 };
        let wide = Limits { bytes_per_second: u32::MAX, ..limits };

        assert_eq!(limits.service_time(0), Duration::from_millis(10));
        assert_eq!(limits.service_time(1_000_000), Duration::from_millis(50));
        assert_eq!(wide.service_time(1_000_000), Duration::from_millis(40));
    }
}
