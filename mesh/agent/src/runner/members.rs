//! The records of the other nodes on disk, one file for each. Without them, the next agent would take the nodes that it
//! does not hear for removed.
//!
//! The files are a cache: they are not synced, and a file that cannot be read is ignored. Only the files of signers in a cluster
//! that restricts its workers are synced and never expire, because no other node can stand in. Each has [`MAGIC`], the boot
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
use portolan_model::{NodeId, RecordKey, Roles};

const MAGIC: &[u8] = b"portolan member 1\n";
/// The time without an agent after which the files are outdated. Gossip remembers for that long who has left.
const MAX_AGE: Duration = Duration::from_mins(10);

/// The records of nodes.
pub(crate) type Members = BTreeMap<NodeId, Arc<Owner>>;

/// The directory of the files.
#[derive(Debug)]
pub(crate) struct MemberFiles(pub(super) PathBuf);

impl MemberFiles {
    /// Returns the records that the last agent knew. Removes them if it ended long ago, except for the declarations that
    /// restricted workers need.
    pub(crate) fn load(&self, roles: &Roles) -> Members {
        let changed = fs::metadata(&self.0).and_then(|dir| dir.modified());
        let is_old = changed.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > MAX_AGE));
        let files: Vec<_> = fs::read_dir(&self.0).into_iter().flatten().flatten().collect();
        let members = files.into_iter().filter_map(|file| {
            let id = file.file_name().to_str()?.parse().ok()?;
            let owner = fs::read(file.path()).ok().and_then(|it| decode(it.into()));
            if !is_old {
                return Some((id, Arc::new(owner?)));
            }
            let kept = owner.filter(|_| is_lasting(roles, id)).map(|it| declarations(&it));
            // A disk that refuses this keeps the old time too.
            drop(self.save(id, kept.as_ref(), roles));
            Some((id, Arc::new(kept?)))
        });
        members.collect()
    }

    /// Replaces the file of a node. Without complete records, or after an error, the node has none.
    pub(super) fn save(&self, id: NodeId, owner: Option<&Owner>, roles: &Roles) -> io::Result<()> {
        let (path, new) = (self.0.join(id.to_string()), self.0.join("new"));
        let saved = owner.filter(|owner| owner.complete).map(|owner| {
            fs::create_dir_all(&self.0)?;
            fs::write(&new, encode(owner))?;
            if is_lasting(roles, id) {
                File::open(&new)?.sync_data()?;
            }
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

/// Returns true if a node's declarations must outlast its absence.
pub(super) fn is_lasting(roles: &Roles, node: NodeId) -> bool {
    roles.is_restricted() && roles.is_signer(node)
}

/// Returns the records of a signer that stay when it is gone.
pub(super) fn declarations(owner: &Owner) -> Owner {
    let stays = |key: &Bytes| match RecordKey::decode(key) {
        Ok(Some(key)) => matches!(
            key,
            RecordKey::Service(_)
                | RecordKey::Network(_)
                | RecordKey::Unserved(_)
                | RecordKey::Overruled(..)
        ),
        _ => key.starts_with(audit::KEY_PREFIX),
    };
    let records = owner.records.iter().filter(|(key, _)| stays(key));
    Owner {
        visible: false,
        records: records.map(|(key, value)| (key.clone(), value.clone())).collect(),
        ..*owner
    }
}

/// Returns true for the result of [`declarations`].
pub(super) fn is_gone(owner: &Owner) -> bool {
    owner.complete && !owner.records.contains_key(RecordKey::Node.encode().as_slice())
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
        files.save(id, Some(&owner()), &Roles::default()).unwrap();
        assert_eq!(files.load(&Roles::default()), [(id, Arc::new(owner()))].into());
        files.save(id, None, &Roles::default()).unwrap();
        assert_eq!(files.load(&Roles::default()), Members::new());
        files.save(id, Some(&owner()), &Roles::default()).unwrap();
        File::open(&files.0).unwrap().set_modified(SystemTime::now() - 2 * MAX_AGE).unwrap();
        assert_eq!(files.load(&Roles::default()), Members::new());
    }

    #[test]
    fn the_declarations_of_a_signer_never_expire_among_restricted_workers() {
        let dir = tempfile::tempdir().unwrap();
        let (files, id) = (MemberFiles(dir.path().join("members")), NodeId::of_name("n2"));
        let roles =
            Roles { restriction: Some(1), signers: [(id, "n2".into())].into(), ..Roles::default() };
        let signer =
            Owner { records: owner().records.update("sweb".into(), "web".into()), ..owner() };
        files.save(id, Some(&signer), &roles).unwrap();
        files.save(NodeId::of_name("n3"), Some(&signer), &roles).unwrap();
        File::open(&files.0).unwrap().set_modified(SystemTime::now() - 2 * MAX_AGE).unwrap();
        for _ in 0..2 {
            let loaded = files.load(&roles);
            assert_eq!(
                (loaded.len(), loaded[&id].records.keys().collect::<Vec<_>>()),
                (1, vec![&"sweb".into()])
            );
        }
    }

    #[test]
    fn a_torn_file_is_ignored() {
        let whole = Bytes::from(encode(&owner()));
        assert!((0..whole.len()).all(|length| decode(whole.slice(..length)).is_none()));
    }
}
