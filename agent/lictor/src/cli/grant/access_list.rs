//! Adds one user to the POSIX access control list of a directory, and removes it again, as `setfacl` does.
//!
//! A small host has neither that program nor its library. See `acl(5)`; the encoding is that of Linux's
//! `posix_acl_xattr.h`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{XattrFlags, fgetxattr, fsetxattr, lgetxattr};
use rustix::io::Errno;

const ATTRIBUTE: &str = "system.posix_acl_access";
const VERSION: [u8; 4] = 2_u32.to_le_bytes();
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// The tags of the entries, in the order in which they are stored.
const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

/// The ID in an entry that names nobody.
const NO_ID: u32 = u32::MAX;

const ALL_PERMISSIONS: u16 = 0o7;

/// The permission bits of each entry, by tag and ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AccessList(BTreeMap<(u16, u32), u16>);

impl AccessList {
    /// Reads the list of a path that is no symbolic link. Without a list, returns the one that `mode` stands for.
    pub fn of_path(path: &Path, mode: u32) -> AccessList {
        let mut buffer = vec![0; ATTRIBUTE_BYTES_MAX];
        let length = lgetxattr(path, ATTRIBUTE, &mut buffer[..]).unwrap_or(0);
        AccessList::decode(&buffer[..length]).unwrap_or_else(|| AccessList::of_mode(mode))
    }

    /// The permission bits that a user has, whose only group is `group`. `owners` are the file's user and group.
    pub fn permissions_of(&self, (user, group): (u32, u32), owners: (u32, u32)) -> u16 {
        let entry = |tag, id| self.0.get(&(tag, id)).copied();
        let of_groups = [entry(OWNING_GROUP, NO_ID).filter(|_| group == owners.1), entry(GROUP, group)];
        let masked = entry(USER, user).or(of_groups.into_iter().flatten().reduce(|first, second| first | second));
        let found = if user == owners.0 { entry(OWNER, NO_ID) } else { masked.map(|bits| bits & self.mask()) };
        found.or(entry(OTHERS, NO_ID)).unwrap_or(0)
    }

    /// Whether the list names `user`.
    pub fn names_user(&self, user: u32) -> bool {
        self.0.contains_key(&(USER, user))
    }

    /// The list as it is without an entry for `user`.
    pub fn without_user(mut self, user: u32) -> AccessList {
        self.set_user(user, false);
        self
    }

    /// Whether only the owner has any permissions.
    pub fn is_private(&self) -> bool {
        self.0.iter().all(|((tag, _), bits)| *tag == OWNER || *bits == 0)
    }

    /// Gives `user` all permissions on a directory, or with `is_permitted` false removes that entry.
    pub fn change(directory: &File, user: u32, is_permitted: bool) -> io::Result<()> {
        let mut buffer = vec![0; ATTRIBUTE_BYTES_MAX];
        let mut list = match fgetxattr(directory, ATTRIBUTE, &mut buffer[..]) {
            Ok(length) => AccessList::decode(&buffer[..length]).ok_or(io::ErrorKind::InvalidData)?,
            Err(Errno::NODATA) => AccessList::of_mode(directory.metadata()?.mode()),
            Err(error) => return Err(error.into()),
        };
        list.set_user(user, is_permitted);
        // The kernel stores a list without named entries as a plain mode.
        fsetxattr(directory, ATTRIBUTE, &list.encode(), XattrFlags::empty())?;
        directory.sync_all()
    }

    fn set_user(&mut self, user: u32, is_permitted: bool) {
        // The mask may grow below, so first write its effect into the entries that it limits.
        let mask = self.mask();
        self.0.remove(&(MASK, NO_ID));
        self.0.iter_mut().filter(|((tag, _), _)| is_masked(*tag)).for_each(|(_, bits)| *bits &= mask);
        match is_permitted {
            true => self.0.insert((USER, user), ALL_PERMISSIONS),
            false => self.0.remove(&(USER, user)),
        };
        if self.0.keys().any(|(tag, _)| matches!(*tag, USER | GROUP)) {
            let masked = self.0.iter().filter(|((tag, _), _)| is_masked(*tag));
            let all = masked.fold(0, |all, (_, bits)| all | bits);
            self.0.insert((MASK, NO_ID), all);
        }
    }

    fn mask(&self) -> u16 {
        self.0.get(&(MASK, NO_ID)).copied().unwrap_or(ALL_PERMISSIONS)
    }

    fn of_mode(mode: u32) -> AccessList {
        let entries = [(OWNER, 6), (OWNING_GROUP, 3), (OTHERS, 0)];
        AccessList(entries.map(|(tag, shift)| ((tag, NO_ID), (mode >> shift) as u16 & ALL_PERMISSIONS)).into())
    }

    fn decode(bytes: &[u8]) -> Option<AccessList> {
        let (entries, []) = bytes.strip_prefix(&VERSION)?.as_chunks::<8>() else { return None };
        let entry = |&[a, b, c, d, e, f, g, h]: &[u8; 8]| {
            ((u16::from_le_bytes([a, b]), u32::from_le_bytes([e, f, g, h])), u16::from_le_bytes([c, d]))
        };
        Some(AccessList(entries.iter().map(entry).collect()))
    }

    fn encode(&self) -> Vec<u8> {
        let entries = self
            .0
            .iter()
            .map(|((tag, id), bits)| [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat());
        VERSION.into_iter().chain(entries.flatten()).collect()
    }
}

fn is_masked(tag: u16) -> bool {
    matches!(tag, USER | OWNING_GROUP | GROUP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_the_user_restores_the_mode() {
        let mut list = AccessList::of_mode(0o750);
        list.set_user(900, true);
        assert_eq!(AccessList::decode(&list.encode()).as_ref(), Some(&list));
        assert_eq!([(900, 900), (5, 0), (5, 5)].map(|ids| list.permissions_of(ids, (0, 0))), [0o7, 0o5, 0]);
        list.set_user(900, false);
        assert_eq!(list, AccessList::of_mode(0o750));
    }

    #[test]
    fn a_user_whom_the_mask_has_limited_gains_nothing() {
        let mut list = AccessList::of_mode(0o750);
        list.0.extend([((USER, 1000), 0o7), ((MASK, NO_ID), 0o5)]);
        list.set_user(900, true);
        assert_eq!([900, 1000].map(|user| list.permissions_of((user, user), (0, 0))), [0o7, 0o5]);
    }
}
