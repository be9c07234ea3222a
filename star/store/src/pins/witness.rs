//! Tells a parent whether a forked child, or any descendant of it, still holds inherited objects. It needs no descriptor and no pid.
#![allow(unsafe_code, reason = "System V shared memory has no safe wrapper")]

use std::{fs, io, mem::MaybeUninit, os::unix::fs::MetadataExt, ptr};

/// An attachment of an empty System V segment. A fork copies the attachment; a drop, `exec` or exit ends it. The kernel removes the
/// segment with its last attachment.
#[derive(Debug)]
pub(super) struct Witness {
    address: usize,
    pub(super) id: WitnessId,
}

/// The name of a witness's segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WitnessId {
    segment: libc::c_int,
    namespace: Option<u64>,
}

fn ipc_namespace() -> Option<u64> {
    fs::metadata("/proc/self/ns/ipc").ok().map(|found| found.ino())
}

impl Witness {
    /// Returns `None` if the kernel refuses another segment.
    pub(super) fn new() -> Option<Self> {
        // SAFETY: the call takes only numbers.
        let segment = unsafe { libc::shmget(libc::IPC_PRIVATE, 1, 0o600) };
        if segment < 0 {
            return None;
        }
        // SAFETY: the kernel chooses addresses that nothing else has.
        let address = unsafe { libc::shmat(segment, ptr::null(), libc::SHM_RDONLY) }.addr();
        // SAFETY: this command uses no buffer.
        unsafe { libc::shmctl(segment, libc::IPC_RMID, ptr::null_mut()) };
        (address != usize::MAX).then(|| Self { address, id: WitnessId { segment, namespace: ipc_namespace() } })
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        // SAFETY: `new` attached the segment there, and nothing reads it.
        unsafe { libc::shmdt(ptr::without_provenance(self.address)) };
    }
}

impl WitnessId {
    /// Returns true only if it is certain that no process has the witness any more.
    pub(super) fn is_gone(self) -> bool {
        let mut state = MaybeUninit::<libc::shmid_ds>::uninit();
        // SAFETY: the kernel writes only to `state`.
        let has_failed = unsafe { libc::shmctl(self.segment, libc::IPC_STAT, state.as_mut_ptr()) } != 0;
        has_failed
            && matches!(io::Error::last_os_error().raw_os_error(), Some(libc::EINVAL | libc::EIDRM))
            && ipc_namespace() == self.namespace
    }
}
