//! Delays the packets between network namespaces in a thread of this process, which works on kernels without netem.
//!
//! Each namespace has one tun device. The thread reads a packet from it, and later writes it to the device of its destination.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    net::Ipv4Addr,
    num::NonZeroU64,
    os::unix::net::UnixStream,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicI32, AtomicU64, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Mode, OFlags},
    io::Errno,
    ioctl::{self, Opcode, Updater},
};
use star_cli::{error::CliError, output};
use star_core::{Clock, Time};

use super::PacketFault;

/// `TUNSETIFF`, which creates a device.
const CREATE_DEVICE: Opcode = 0x4004_54CA;
/// `IFF_TUN | IFF_NO_PI`: IP packets, without a prefix.
const PLAIN_IP: u16 = 0x0001 | 0x1000;
/// The largest IP packet, and the largest MTU of a device.
pub(super) const PACKET_BYTES_MAX: usize = 65_535;
/// How many bytes can be in flight. Further packets are dropped, as by a switch.
const QUEUE_BYTES_MAX: usize = 256 << 20;
/// How many packets are read from one device before the next gets its turn.
const BATCH_PACKETS_MAX: usize = 64;

/// A namespace's device.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) device: String,
    pub(super) ip: Ipv4Addr,
    /// The delay to each endpoint.
    pub(super) delays: Vec<Duration>,
}

/// Connected tun devices. Dropping it removes them.
#[derive(Debug)]
pub(super) struct DelayedLinks {
    /// The thread ends when this socket is closed.
    running: Option<(UnixStream, JoinHandle<()>)>,
    pub(super) meter: DelayMeter,
    pub(super) fault: Arc<Mutex<Option<PacketFault>>>,
}

impl DelayedLinks {
    /// Creates the devices. The thread inherits the caller's cores.
    pub(super) fn start(endpoints: Vec<Endpoint>) -> Result<Self, CliError> {
        Self::spawn(endpoints).map_err(|cause| {
            CliError::new(format!("cannot delay the links: {cause}"))
                .hint("--link-delay needs root and /dev/net/tun, and so do --round-trips and network faults")
        })
    }

    fn spawn(endpoints: Vec<Endpoint>) -> io::Result<Self> {
        let devices: Vec<File> =
            endpoints.iter().map(|endpoint| create_device(&endpoint.device)).collect::<io::Result<_>>()?;
        let (keep_running, stop) = UnixStream::pair()?;
        let meter = DelayMeter::default();
        let totals = Arc::clone(&meter.0);
        let fault = Arc::new(Mutex::new(None));
        let shared_fault = Arc::clone(&fault);
        let thread = thread::Builder::new().name("delayed-links".to_owned()).spawn(move || {
            totals.thread.store(rustix::thread::gettid().as_raw_pid(), Relaxed);
            request_punctual_wake_ups();
            if let Err(error) = relay(&endpoints, &devices, &stop, &totals, &shared_fault) {
                output::note(format!("the delayed links have failed: {error}"));
            }
        })?;
        Ok(Self { running: Some((keep_running, thread)), meter, fault })
    }
}

impl Drop for DelayedLinks {
    fn drop(&mut self) {
        if let Some((keep_running, thread)) = self.running.take() {
            drop(keep_running);
            // A panic of the thread has been printed already.
            let _ = thread.join();
        }
    }
}

/// A handle that reads what delaying has cost, and how accurate it was.
#[derive(Clone, Debug, Default)]
pub(crate) struct DelayMeter(Arc<Totals>);

#[derive(Debug, Default)]
struct Totals {
    thread: AtomicI32,
    packets: AtomicU64,
    late_ns: AtomicU64,
}

/// A reading of a [`DelayMeter`], or the difference of two.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DelayUsage {
    /// The thread's CPU time. It includes the kernel's work to receive each packet.
    pub(crate) cpu: Duration,
    packets: u64,
    late_ns: u64,
}

impl DelayMeter {
    /// Returns `None` if the kernel does not report the thread's CPU time.
    pub(crate) fn read(&self) -> Option<DelayUsage> {
        let times = fs::read_to_string(format!("/proc/self/task/{}/schedstat", self.0.thread.load(Relaxed))).ok()?;
        let cpu = Duration::from_nanos(times.split(' ').next()?.parse().ok()?);
        Some(DelayUsage { cpu, packets: self.0.packets.load(Relaxed), late_ns: self.0.late_ns.load(Relaxed) })
    }
}

impl DelayUsage {
    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(before.cpu),
            packets: self.packets - before.packets,
            late_ns: self.late_ns - before.late_ns,
        }
    }

    /// Returns for how much longer than its delay the thread held the mean packet, in microseconds.
    pub(crate) fn mean_late_us(self) -> Option<f64> {
        (self.packets > 0).then(|| self.late_ns as f64 / self.packets as f64 / 1e3)
    }
}

/// The packets in flight.
#[derive(Default)]
struct Queue {
    /// Each packet with its destination, by arrival time and a sequence number.
    packets: BTreeMap<(Time, u64), (usize, Vec<u8>)>,
    sequence: u64,
    bytes: usize,
}

impl Queue {
    fn push(&mut self, arrival: Time, destination: usize, packet: &[u8]) {
        if self.bytes < QUEUE_BYTES_MAX {
            self.bytes += packet.len();
            self.sequence += 1;
            self.packets.insert((arrival, self.sequence), (destination, packet.to_vec()));
        }
    }

    /// Delivers the packets that are due, and returns the time until the next one is.
    fn deliver(&mut self, devices: &[File], totals: &Totals) -> Option<Duration> {
        loop {
            let first = self.packets.first_entry()?;
            let arrival = first.key().0;
            let now = Clock.now();
            if arrival > now {
                return Some(arrival.since(now));
            }
            let (destination, packet) = first.remove();
            self.bytes -= packet.len();
            // A device that is down rejects the packet, which is then lost.
            let _ = (&devices[destination]).write(&packet);
            totals.packets.fetch_add(1, Relaxed);
            totals.late_ns.fetch_add(now.since(arrival).as_nanos() as u64, Relaxed);
        }
    }
}

/// Forwards packets until `stop` is closed or a device is removed. No write blocks, so one link cannot stall another.
fn relay(
    endpoints: &[Endpoint],
    devices: &[File],
    stop: &UnixStream,
    totals: &Totals,
    fault: &Mutex<Option<PacketFault>>,
) -> io::Result<()> {
    let mut events: Vec<_> = devices.iter().map(|device| PollFd::new(device, PollFlags::IN)).collect();
    events.push(PollFd::new(stop, PollFlags::IN));
    let mut queue = Queue::default();
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        let timeout = queue.deliver(devices, totals).map(Timespec::try_from).transpose().map_err(io::Error::other)?;
        match poll(&mut events, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let is_removed = events.iter().any(|event| event.revents().contains(PollFlags::ERR));
        if is_removed || !events[devices.len()].revents().is_empty() {
            return Ok(());
        }
        let now = Clock.now();
        for source in (0..devices.len()).filter(|source| !events[*source].revents().is_empty()) {
            for batched in 0..BATCH_PACKETS_MAX {
                let length = match (&devices[source]).read(&mut buffer) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    other => other?,
                };
                // Only the first packet was certainly sent before `poll` returned.
                let sent = if batched == 0 { now } else { Clock.now() };
                let packet = &mut buffer[..length];
                let ip = destination_ip(packet);
                let Some(destination) = endpoints.iter().position(|endpoint| Some(endpoint.ip) == ip) else { continue };
                let due = sent + endpoints[source].delays[destination];
                let mut fault = fault.lock().unwrap_or_else(PoisonError::into_inner);
                let arrival = fault.as_mut().map_or(Some(due), |fault| fault.apply(source, destination, packet, due));
                if let Some(arrival) = arrival {
                    queue.push(arrival, destination, packet);
                }
            }
        }
    }
}

/// Returns `None` for anything but IPv4, such as the router solicitations of a new device.
fn destination_ip(packet: &[u8]) -> Option<Ipv4Addr> {
    let address: [u8; 4] = *packet.get(16..)?.first_chunk()?;
    (packet[0] >> 4 == 4).then_some(address.into())
}

/// Gives this thread real-time priority, or a busy load generator on its core would add milliseconds. A refusal only costs accuracy.
#[allow(unsafe_code, reason = "rustix has no wrapper for this call")]
fn request_punctual_wake_ups() {
    let _ = rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN));
    let priority: libc::c_int = 1;
    // SAFETY: the kernel reads one `struct sched_param`, which is a single integer.
    unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, libc::SCHED_FIFO, &raw const priority) };
}

/// The kernel's `struct ifreq`.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; 16],
    flags: u16,
    unused: [u8; 22],
}

/// Creates a tun device, which exists until the returned file is closed.
#[allow(unsafe_code, reason = "rustix has no safe wrapper for this ioctl")]
fn create_device(name: &str) -> io::Result<File> {
    let mut request = InterfaceRequest { name: [0; 16], flags: PLAIN_IP, unused: [0; 22] };
    if name.len() >= request.name.len() {
        return Err(io::Error::other(format!("the device name {name} is too long")));
    }
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    let device = rustix::fs::open("/dev/net/tun", OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
    // SAFETY: the request reads and writes one `struct ifreq`, which has at most the 40 bytes of `InterfaceRequest`.
    unsafe { ioctl::ioctl(&device, Updater::<CREATE_DEVICE, InterfaceRequest>::new(&mut request)) }?;
    Ok(device.into())
}
