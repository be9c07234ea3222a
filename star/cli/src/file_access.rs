//! Gives a new file the access rights of the file that it will replace.

use std::{
    fs::{File, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::Path,
};

use rustix::{
    fs::{XattrFlags, fremovexattr, fsetxattr, getxattr},
    io::Errno,
};

/// The extended attribute that holds a file's POSIX ACL.
const ACL: &str = "system.posix_acl_access";
/// Linux's limit on the value of an extended attribute.
const ACL_BYTES_MAX: usize = 64 << 10;

/// Copies the owner, group, ACL and mode of the file at `path`, whose metadata is `replaced`, to the private file `new`.
///
/// Only root can keep another user as the owner, and only a member can keep the group. The old mode would give the old group's rights
/// to another group. So in that case, the group and all others get only the rights that both had.
pub(crate) fn inherit(new: &File, path: &Path, replaced: &Metadata) -> io::Result<()> {
    let group = Some(replaced.gid());
    let keeps_group = fchown(new, Some(replaced.uid()), group).or_else(|_| fchown(new, None, group)).is_ok()
        || new.metadata()?.gid() == replaced.gid();
    let acl = read_acl(path)?;
    if let Some(acl) = acl.as_ref().filter(|_| keeps_group) {
        // This also sets the mode.
        return Ok(fsetxattr(new, ACL, acl, XattrFlags::empty())?);
    }
    // The directory may have a default ACL.
    match fremovexattr(new, ACL) {
        Ok(()) | Err(Errno::NODATA | Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }
    let mut mode = replaced.mode() & 0o777;
    if !keeps_group {
        let common = if acl.is_some() { 0 } else { mode & (mode >> 3) & 0o7 };
        mode = (mode & 0o700) | (common << 3) | common;
    }
    // Some file systems have no permissions. Elsewhere, a failure leaves the file private.
    let _ = new.set_permissions(Permissions::from_mode(mode));
    Ok(())
}

fn read_acl(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut acl = vec![0; ACL_BYTES_MAX];
    match getxattr(path, ACL, &mut acl[..]) {
        Ok(length) => {
            acl.truncate(length);
            Ok(Some(acl))
        }
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
