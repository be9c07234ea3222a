//! Delays the packets between two tap devices in a thread of this process, which works on kernels without netem.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, ErrorKind, Read, Write},
    os::unix::net::UnixStream,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Mode, OFlags},
    io::Errno,
    ioctl::{self, Opcode, Updater},
};
use star_cli::{error::CliError, output};

/// `TUNSETIFF`, which creates a device.
const CREATE_DEVICE: Opcode = 0x4004_54CA;
/// `IFF_TAP | IFF_NO_PI`: Ethernet frames, without a prefix.
const PLAIN_ETHERNET: u16 = 0x0002 | 0x1000;
const FRAME_BYTES_MAX: usize = 2048;
/// How many frames can be in flight in one direction, about 100 MB. More are dropped, as by a switch.
const QUEUE_FRAMES_MAX: usize = 1 << 16;
/// How many frames are read from one device before the other gets its turn.
const BATCH_FRAMES_MAX: usize = 64;

/// Two connected tap devices. Dropping the link removes them.
#[derive(Debug)]
pub(super) struct DelayedLink {
    /// The thread ends when this socket is closed.
    running: Option<(UnixStream, JoinHandle<()>)>,
}

impl DelayedLink {
    /// Creates the devices `from` and `to`. Only what is sent through `from` is delayed.
    pub(super) fn one_way(from: &str, to: &str, milliseconds: u16) -> Result<Self, CliError> {
        let delay = Duration::from_millis(milliseconds.into());
        Self::start([(from, delay), (to, Duration::ZERO)]).map_err(|error| failed(&error))
    }

    /// Creates the devices `from` and `to`. Each direction takes half of the round trip.
    pub(super) fn both_ways(from: &str, to: &str, round_trip_ms: u16) -> Result<Self, CliError> {
        let delay = Duration::from_millis(round_trip_ms.into()) / 2;
        Self::start([(from, delay), (to, delay)]).map_err(|error| failed(&error))
    }

    fn start([first, second]: [(&str, Duration); 2]) -> io::Result<Self> {
        let ends = [End::create(first.0, first.1)?, End::create(second.0, second.1)?];
        let (keep_running, stop) = UnixStream::pair()?;
        let thread = thread::Builder::new().name("delayed-link".to_owned()).spawn(move || {
            if let Err(error) = relay(ends, &stop) {
                output::note(format!("a delayed link has failed: {error}"));
            }
        })?;
        Ok(Self { running: Some((keep_running, thread)) })
    }
}

impl Drop for DelayedLink {
    fn drop(&mut self) {
        if let Some((keep_running, thread)) = self.running.take() {
            drop(keep_running);
            // A panic of the thread has been printed already.
            let _ = thread.join();
        }
    }
}

/// A device, and the frames that were sent through it, each with the time at which it arrives.
struct End {
    device: File,
    delay: Duration,
    in_flight: VecDeque<(Instant, Vec<u8>)>,
}

impl End {
    fn create(name: &str, delay: Duration) -> io::Result<Self> {
        Ok(Self { device: create_tap_device(name)?, delay, in_flight: VecDeque::new() })
    }

    fn receive(&mut self, now: Instant) -> io::Result<()> {
        let mut frame = [0; FRAME_BYTES_MAX];
        for _ in 0..BATCH_FRAMES_MAX {
            let length = match self.device.read(&mut frame) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                other => other?,
            };
            if self.in_flight.len() < QUEUE_FRAMES_MAX {
                self.in_flight.push_back((now + self.delay, frame[..length].to_vec()));
            }
        }
        Ok(())
    }

    fn deliver(&mut self, mut destination: &File, now: Instant) {
        let due = self.in_flight.partition_point(|(arrival, _)| *arrival <= now);
        for (_, frame) in self.in_flight.drain(..due) {
            // A device that is down rejects the frame, which is then lost.
            let _ = destination.write(&frame);
        }
    }
}

/// Forwards frames in both directions until `stop` is closed or a device is removed. No write blocks, so one direction cannot stall the
/// other.
#[allow(clippy::disallowed_methods, reason = "the delays are in real time")]
fn relay([mut first, mut second]: [End; 2], stop: &UnixStream) -> io::Result<()> {
    loop {
        let next_arrival = [&first, &second].iter().filter_map(|end| Some(end.in_flight.front()?.0)).min();
        let timeout = next_arrival.map(|arrival| arrival.saturating_duration_since(Instant::now()));
        let timeout = timeout.map(Timespec::try_from).transpose().map_err(io::Error::other)?;
        let mut events = [
            PollFd::new(stop, PollFlags::IN),
            PollFd::new(&first.device, PollFlags::IN),
            PollFd::new(&second.device, PollFlags::IN),
        ];
        match poll(&mut events, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        if !events[0].revents().is_empty() || events.iter().any(|event| event.revents().contains(PollFlags::ERR)) {
            return Ok(());
        }
        let now = Instant::now();
        first.receive(now)?;
        second.receive(now)?;
        first.deliver(&second.device, now);
        second.deliver(&first.device, now);
    }
}

/// The kernel's `struct ifreq`.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; 16],
    flags: u16,
    unused: [u8; 22],
}

/// Creates a tap device, which exists until the returned file is closed.
#[allow(unsafe_code, reason = "rustix has no safe wrapper for this ioctl")]
fn create_tap_device(name: &str) -> io::Result<File> {
    let mut request = InterfaceRequest { name: [0; 16], flags: PLAIN_ETHERNET, unused: [0; 22] };
    if name.len() >= request.name.len() {
        return Err(io::Error::other(format!("the device name {name} is too long")));
    }
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    let device = rustix::fs::open("/dev/net/tun", OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
    // SAFETY: the request reads and writes one `struct ifreq`, which has at most the 40 bytes of `InterfaceRequest`.
    unsafe { ioctl::ioctl(&device, Updater::<CREATE_DEVICE, InterfaceRequest>::new(&mut request)) }?;
    Ok(device.into())
}

fn failed(cause: &io::Error) -> CliError {
    CliError::new(format!("cannot delay the links: {cause}"))
        .hint("--link-delay needs root and /dev/net/tun, and so does --round-trips")
}
