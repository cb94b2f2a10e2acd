//! Loads objects, and gives each map its types.

use std::{collections::BTreeMap, fs, os::fd::AsFd, path::Path};

use aya::{
    Ebpf, EbpfLoader,
    maps::{
        Array, HashMap, IterableMap, Map, MapData, PerCpuArray, PerCpuHashMap, lpm_trie::LpmTrie,
    },
    programs::{Program, ProgramType},
    sys::{BpfHelper, is_helper_supported},
    util::KernelVersion,
};
use portolan_plane::OpError;
use zerocopy::{FromBytes, IntoBytes};

use crate::{
    ABSENT, EbpfError, NO_FETCH, OBJECT, SOCKETS,
    error::{Doing, until_uninterrupted, verified},
    layout::{
        Address, BackendCounters, BackendLabel, BackendValue, Chunk, ChunkKey, Client, ClientKey,
        ConnectTimesValue, Floating, Flow, FrontendKey, FrontendLabel, FrontendValue, HeldCounts,
        HeldSyn, Hold, Host, Limits, Listed, NameClient, NameKey, NameServer, Network, OpenPorts,
        Pace, Ranged, RefusalKey, SlotKey, Task, Tested, TestedKey, Tuple, Way,
    },
    pins, syscall,
};

/// The section of the object that selects traced packets, and the name of its pin. Names of pins have no dots.
const SECTION: &str = ".bss.traced";
pub(crate) const TRACED: &str = "traced";

pub(crate) type Hash<K, V> = HashMap<MapData, K, V>;

macro_rules! maps {
    ($($name:ident: $type:ty,)*) => {
        /// The maps of the programs on packets.
        pub(crate) struct Maps { $(pub(crate) $name: $type,)* }

        impl Maps {
            pub(crate) fn take(object: &mut Ebpf) -> Result<Self, EbpfError> {
                Ok(Self { $($name: take(object, stringify!($name))?,)* })
            }
        }
    };
}

maps! {
    host: Array<MapData, Host>,
    networks: Array<MapData, Network>,
    links: Hash<u32, u32>,
    vnis: Hash<u32, u32>,
    frontends: Hash<FrontendKey, FrontendValue>,
    answers: Array<MapData, u64>,
    allowed: LpmTrie<MapData, Listed, u32>,
    chunks: Hash<ChunkKey, Chunk>,
    load: Array<MapData, u32>,
    slots: Hash<SlotKey, u32>,
    backends: Array<MapData, BackendValue>,
    backend_stats: PerCpuHashMap<MapData, u32, BackendCounters>,
    flows: Hash<Tuple, Flow>,
    opening: Hash<Tuple, Flow>,
    published: Array<MapData, u64>,
    shared_ports: Array<MapData, u64>,
    cards: Hash<u32, u32>,
    gate_of: Hash<Address, Address>,
    own_of: Hash<Address, Address>,
    proven: Hash<u32, u32>, suspects: Hash<u32, u32>,
    tested: Hash<TestedKey, Tested>,
    pace: Array<MapData, Pace>,
    floods: Hash<u32, u32>,
    foreign: Hash<Tuple, u64>,
    clients: Hash<ClientKey, Client>,
    client_limits: Hash<u32, Limits>,
    refusals: Hash<RefusalKey, u64>,
    holds: Hash<u32, Hold>,
    open_ports: Hash<u32, OpenPorts>,
    held_syns: Hash<Tuple, HeldSyn>,
    held_counts: Array<MapData, HeldCounts>,
    bans: LpmTrie<MapData, Listed, u64>,
    block_lists: LpmTrie<MapData, Listed, u32>,
    own: Hash<Address, u32>,
    floating: Hash<Address, Floating>,
    peers: Hash<u32, u32>,
    ways: Hash<u32, Way>,
    labels: Hash<u32, u32>,
    tasks: Hash<Address, Task>,
    counters: PerCpuArray<MapData, u64>,
    connect_times: PerCpuArray<MapData, ConnectTimesValue>,
    ranges: LpmTrie<MapData, Ranged, u32>,
    backend_labels: Hash<u32, BackendLabel>,
    frontend_labels: Hash<u32, FrontendLabel>,
    name_server: Array<MapData, NameServer>,
    name_clients: Hash<[u8; 4], NameClient>,
    names: Hash<NameKey, [u8; 4]>,
}

/// Returns the objects with the programs on packets and on sockets that this kernel's JIT can compile.
pub(crate) fn objects() -> [&'static [u8]; 2] {
    let has_fetch = cfg!(target_arch = "x86_64")
        || (cfg!(target_arch = "aarch64")
            && KernelVersion::current().is_ok_and(|it| it >= KernelVersion::new(5, 18, 0)));
    if has_fetch { [OBJECT, SOCKETS] } else { NO_FETCH }
}

/// Loads all programs of an object. Uses the maps that are pinned in a directory, and pins the others there. `sizes` apply
/// only to new maps.
pub(crate) fn load(object: &[u8], dir: &Path, sizes: &[(&str, u32)]) -> Result<Ebpf, EbpfError> {
    if !ABSENT.is_empty() {
        return Err(EbpfError::Absent(ABSENT));
    }
    fs::create_dir_all(dir).doing(format_args!("create {}", dir.display()))?;
    let has_ipsec = u32::from(may_have_ipsec());
    let mut loader = EbpfLoader::new();
    loader.override_global("kernel_has_ipsec", &has_ipsec, false);
    loader.default_map_pin_directory(dir).map_pin_path(SECTION, dir.join(TRACED));
    for (name, size) in sizes {
        loader.map_max_entries(name, pins::map_size(&dir.join(name))?.unwrap_or(*size));
    }
    let object = loader.load(object);
    // The loader has read all types of the kernel, some 20 MiB.
    syscall::release(loader);
    let mut object = object.doing("load the programs")?;
    // In a fixed order, so that each attempt reports the same error.
    for (name, program) in object.programs_mut().collect::<BTreeMap<_, _>>() {
        until_uninterrupted(|| {
            let result = match program {
                Program::SchedClassifier(program) => program.load(),
                Program::CgroupSockAddr(program) => program.load(),
                Program::SockOps(program) => program.load(),
                _ => Err(aya::programs::ProgramError::UnexpectedProgramType),
            };
            verified(name, result)
        })?;
    }
    Ok(object)
}

/// Returns false only if the kernel says that it lacks IPsec (`CONFIG_XFRM`).
fn may_have_ipsec() -> bool {
    is_helper_supported(ProgramType::SchedClassifier, BpfHelper::BPF_FUNC_skb_get_xfrm_state)
        .unwrap_or(true)
}

/// Returns a program of an object.
pub(crate) fn program<'a, P: TryFrom<&'a mut Program>>(
    object: &'a mut Ebpf,
    name: &'static str,
) -> Result<P, EbpfError> {
    let program = object.program_mut(name).and_then(|program| program.try_into().ok());
    program.ok_or(EbpfError::Incomplete(name))
}

pub(crate) fn take<M: TryFrom<Map>>(object: &mut Ebpf, name: &'static str) -> Result<M, EbpfError> {
    let map = object.take_map(name).ok_or(EbpfError::Incomplete(name))?;
    M::try_from(map).map_err(|_| EbpfError::Incomplete(name))
}

/// Makes a map contain exactly the wanted entries. Adds before it removes. Returns true if anything
/// changed.
pub(crate) fn fill<K: aya::Pod + Ord, V: aya::Pod + PartialEq>(
    map: &mut Hash<K, V>,
    wanted: &BTreeMap<K, V>,
    what: &str,
) -> Result<bool, OpError> {
    let present = read(map, what)?;
    write_differences(map, &present, wanted, what)
}

/// Does the same as [`fill`] for a map that has the entries `present`.
pub(crate) fn write_differences<K: aya::Pod + Ord, V: aya::Pod + PartialEq>(
    map: &mut Hash<K, V>,
    present: &BTreeMap<K, V>,
    wanted: &BTreeMap<K, V>,
    what: &str,
) -> Result<bool, OpError> {
    let mut changed = false;
    for (key, value) in wanted {
        if present.get(key) != Some(value) {
            map.insert(key, value, 0).doing(format_args!("write {what}"))?;
            changed = true;
        }
    }
    for key in present.keys().filter(|key| !wanted.contains_key(key)) {
        map.remove(key).doing(format_args!("remove from {what}"))?;
        changed = true;
    }
    Ok(changed)
}

/// Reads all entries of a map.
pub(crate) fn read<K: aya::Pod + Ord, V: aya::Pod>(
    map: &Hash<K, V>,
    what: &str,
) -> Result<BTreeMap<K, V>, OpError> {
    map.iter().collect::<Result<_, _>>().doing(format_args!("read {what}"))
}

/// Reads a hash map that the programs change meanwhile. [`read`] would begin anew whenever its last key vanishes.
pub(crate) fn read_live<
    K: aya::Pod + FromBytes + IntoBytes + Default,
    V: aya::Pod + FromBytes + IntoBytes + Default,
>(
    map: &Hash<K, V>,
    what: &str,
) -> Result<Vec<(K, V)>, OpError> {
    const BATCH: usize = 256;
    let what = format_args!("read {what}");
    let (mut keys, mut values) = (vec![K::default(); BATCH], vec![V::default(); BATCH]);
    let (mut all, mut from) = (Vec::new(), None::<[u8; 4]>);
    loop {
        let mut next = [0; 4];
        let read = syscall::lookup_batch(
            map.map().fd().as_fd(),
            from.as_ref().map(|it| &it[..]),
            &mut next,
            keys.as_mut_bytes(),
            values.as_mut_bytes(),
            BATCH,
        );
        let (count, has_more) = read.doing(what)?;
        all.extend(keys.iter().copied().zip(values.iter().copied()).take(count));
        if !has_more {
            return Ok(all);
        }
        from = Some(next);
    }
}
