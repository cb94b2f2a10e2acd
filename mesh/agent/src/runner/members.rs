//! The records of the other nodes on disk, one file for each. Without them, the next agent would take the nodes that it
//! does not hear for removed.
//!
//! The files are a cache: they are not synced, and a file that cannot be read is ignored. Each has [`MAGIC`], the boot
//! number, the position and the number of records (8 bytes each, big endian), and then all keys and values, each after
//! its length (2 bytes).

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::{Buf, BufMut, Bytes};
use portolan_gossip::Owner;
use portolan_model::NodeId;

const MAGIC: &[u8] = b"portolan member 1\n";
/// The time without an agent after which the files are outdated. Gossip remembers for that long who has left.
const MAX_AGE: Duration = Duration::from_mins(10);

/// The records of nodes.
pub(crate) type Members = BTreeMap<NodeId, Arc<Owner>>;

/// The directory of the files.
#[derive(Debug)]
pub(crate) struct MemberFiles(pub(super) PathBuf);

impl MemberFiles {
    /// Returns the records that the last agent knew. Removes them if it ended long ago.
    pub(crate) fn load(&self) -> Members {
        let changed = fs::metadata(&self.0).and_then(|dir| dir.modified());
        if changed.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > MAX_AGE)) {
            // A disk that refuses this keeps the old time too.
            drop(fs::remove_dir_all(&self.0));
            return Members::new();
        }
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let members = files.filter_map(|file| {
            let id = file.file_name().to_str()?.parse().ok()?;
            Some((id, Arc::new(decode(fs::read(file.path()).ok()?.into())?)))
        });
        members.collect()
    }

    /// Replaces the file of a node. Without complete records, or after an error, the node has none.
    pub(super) fn save(&self, id: NodeId, owner: Option<&Owner>) -> io::Result<()> {
        let (path, new) = (self.0.join(id.to_string()), self.0.join("new"));
        let saved = owner.filter(|owner| owner.complete).map(|owner| {
            fs::create_dir_all(&self.0)?;
            fs::write(&new, encode(owner))?;
            fs::rename(&new, &path)
        });
        if !matches!(saved, Some(Ok(()))) {
            // They may not exist.
            drop((fs::remove_file(path), fs::remove_file(new)));
        }
        saved.unwrap_or(Ok(()))
    }

    /// Notes that an agent keeps the files current.
    pub(super) fn touch(&self) {
        // There is no directory before the first member.
        drop(File::open(&self.0).and_then(|dir| dir.set_modified(SystemTime::now())));
    }
}

fn encode(owner: &Owner) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    for number in [owner.boot, owner.position, owner.records.len() as u64] {
        bytes.put_u64(number);
    }
    for part in owner.records.iter().flat_map(|(key, value)| [key, value]) {
        // Gossip's keys and values fit into a datagram.
        bytes.put_u16(part.len() as u16);
        bytes.put_slice(part);
    }
    bytes
}

fn decode(mut bytes: Bytes) -> Option<Owner> {
    bytes.starts_with(MAGIC).then(|| bytes.advance(MAGIC.len()))?;
    let [boot, position, count] = [(); 3].map(|()| bytes.try_get_u64().ok());
    let mut part = || {
        let length = usize::from(bytes.try_get_u16().ok()?);
        (length <= bytes.len()).then(|| bytes.split_to(length))
    };
    let records = (0..count?).map(|_| Some((part()?, part()?))).collect::<Option<_>>()?;
    Some(Owner { boot: boot?, visible: false, complete: true, position: position?, records })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner() -> Owner {
        let records = [("n", "node"), ("tweb", "")].map(|(k, v)| (Bytes::from(k), Bytes::from(v)));
        Owner {
            boot: 7,
            visible: false,
            complete: true,
            position: 9,
            records: records.into_iter().collect(),
        }
    }

    #[test]
    fn records_are_loaded_unless_the_last_agent_ended_long_ago() {
        let dir = tempfile::tempdir().unwrap();
        let (files, id) = (MemberFiles(dir.path().join("members")), NodeId::of_name("n2"));
        files.save(id, Some(&owner())).unwrap();
        assert_eq!(files.load(), [(id, Arc::new(owner()))].into());
        files.save(id, None).unwrap();
        assert_eq!(files.load(), Members::new());
        files.save(id, Some(&owner())).unwrap();
        File::open(&files.0).unwrap().set_modified(SystemTime::now() - 2 * MAX_AGE).unwrap();
        assert_eq!(files.load(), Members::new());
    }

    #[test]
    fn a_torn_file_is_ignored() {
        let whole = Bytes::from(encode(&owner()));
        assert!((0..whole.len()).all(|length| decode(whole.slice(..length)).is_none()));
    }
}
