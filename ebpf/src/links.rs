//! Attaches the programs to the node's links, so that they stay attached while no agent runs.
//!
//! If the kernel has TCX (Linux 6.6), a pinned link attaches each program. Otherwise the program is a filter in the
//! network link's `clsact` qdisc (tc-bpf(8)), with a fixed priority and handle. The program itself is pinned then, to
//! record that the filter is ours. The qdisc stays when the filter is removed, because others may use it too.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use aya::{
    Ebpf,
    programs::{
        LinkOrder, ProgramId, ProgramInfo, SchedClassifier, TcAttachType,
        links::{FdLink, PinnedLink},
        tc::{self, NlOptions, TcAttachOptions},
    },
};

use crate::{
    EbpfError,
    error::{Cause, Doing},
    maps,
    netdev::index,
    pins::{self, PRIORITY, direction, filter, handle, of_pin},
};

pub(crate) const FROM_OUTSIDE: &str = "from_outside";
pub(crate) const FROM_MESH: &str = "from_mesh";
pub(crate) const FROM_TASK: &str = "from_task";
/// The program that is on no link. The agent runs it.
pub(crate) const FROM_AGENT: &str = "from_agent";

/// Attaches each program to the given links, and to no others. Returns all errors, and does everything else. Adds the
/// pins of programs that someone had detached to `detached`.
///
/// `by_tcx` is the result of [`has_tcx`].
pub(crate) fn settle(
    object: &mut Ebpf,
    by_tcx: bool,
    pins: &Path,
    wanted: &BTreeMap<&'static str, BTreeSet<String>>,
    detached: &mut Vec<PathBuf>,
) -> Vec<EbpfError> {
    follow(object, by_tcx, pins, wanted, &mut Attached::default(), detached)
}

/// The programs that the last call of [`follow`] has left attached.
#[derive(Debug, Default)]
pub(crate) struct Attached {
    /// The index of each link at that time, by program and by the link's name. `None` if it is not known.
    links: Option<BTreeMap<(&'static str, String), u32>>,
}

impl Attached {
    /// Forgets the programs on links that have another index now, because they have been replaced.
    pub(crate) fn forget_replaced(&mut self, indexes: &BTreeMap<String, u32>) {
        for ((_, link), index) in self.links.iter_mut().flatten() {
            if indexes.get(link) != Some(index) {
                *index = NO_LINK;
            }
        }
    }
}

/// An index that no link has.
const NO_LINK: u32 = 0;

/// Does the same as [`settle`], but trusts that the programs in `attached` are still there.
pub(crate) fn follow(
    object: &mut Ebpf,
    by_tcx: bool,
    pins: &Path,
    wanted: &BTreeMap<&'static str, BTreeSet<String>>,
    attached: &mut Attached,
    detached: &mut Vec<PathBuf>,
) -> Vec<EbpfError> {
    let before = attached.links.take();
    let attach = if by_tcx { attach_link } else { attach_filter };
    let mut now = BTreeMap::new();
    let mut settle = |name: &'static str, link: &String| -> Result<(), EbpfError> {
        let key = (name, link.clone());
        let known = before.as_ref().and_then(|before| before.get(&key));
        if let Some(&index) = known.filter(|index| **index != NO_LINK) {
            now.insert(key, index);
            return Ok(());
        }

        let index = index(link)?;
        now.insert(key, index);
        let pin = pins.join(format!("{name}-{index}"));
        let what = format_args!("attach program {name} to link {link}");
        if attach(maps::program(object, name)?, link, &pin).doing(what)? {
            detached.push(pin);
        }
        Ok(())
    };
    let mut errors = Vec::new();
    for (name, links) in wanted {
        errors.extend(links.iter().filter_map(|link| settle(name, link).err()));
    }

    let are_all_wanted =
        before.is_some_and(|before| before.iter().all(|(key, index)| now.get(key) == Some(index)));
    if !are_all_wanted {
        let stay: BTreeSet<(&str, u32)> =
            now.iter().map(|((name, _), index)| (*name, *index)).collect();
        let removed = pins::remove(pins, |pin| of_pin(pin).is_some_and(|pin| !stay.contains(&pin)));
        errors.extend(removed.err().map(EbpfError::Failed));
    }
    attached.links = errors.is_empty().then_some(now);
    errors
}

/// Returns true if the kernel has TCX. The version does not tell, because distributions bring TCX to older kernels too.
pub(crate) fn has_tcx() -> bool {
    SchedClassifier::query_tcx("lo", TcAttachType::Ingress).is_ok()
}

/// Returns true if someone detached a pinned link. Its program is then not among the attached ones.
pub(crate) fn is_detached(pin: &Path, attached: &[u32]) -> bool {
    let info = || FdLink::from(PinnedLink::from_pin(pin).ok()?).info().ok();
    info().is_some_and(|info| !attached.contains(&info.program_id()))
}

/// Attaches a program by TCX. Returns true if there was a pin, but someone had detached the program.
fn attach_link(program: &mut SchedClassifier, link: &str, pin: &Path) -> Result<bool, Cause> {
    let own = program.info()?;
    let attached = || SchedClassifier::query_tcx(link, direction(pin)).map(|(_, all)| all);
    let mut was_detached = false;
    if pin.exists() {
        let ids: Vec<u32> = attached()?.iter().map(ProgramInfo::id).collect();
        if ids.contains(&own.id()) {
            return Ok(false);
        }
        was_detached = is_detached(pin, &ids);
        if replace(program, pin).is_ok() && attached()?.iter().any(|info| info.id() == own.id()) {
            return Ok(was_detached);
        }
        // This is the pin of a link that someone detached, or of another link that had the index before.
        fs::remove_file(pin)?;
    }
    // The program runs before that of a build with other map layouts, which gets the packets that it leaves. In a
    // `clsact` qdisc, the kernel runs the newest filter first. Query the link again, because removing the pin may have
    // detached a program.
    let other = attached()?.into_iter().find(|info| info.name() == own.name());
    let order = other.map_or(LinkOrder::default(), |info| {
        // SAFETY: the kernel has just returned this id.
        #[expect(unsafe_code, reason = "aya does not check the id")]
        let id = unsafe { ProgramId::new(info.id()) };
        LinkOrder::before_program_id(id)
    });
    // aya's `attach` would decide by the kernel's version.
    let id = program.attach_with_options(link, direction(pin), TcAttachOptions::TcxOrder(order))?;
    FdLink::try_from(program.take_link(id)?)?.pin(pin)?;
    Ok(was_detached)
}

/// Attaches a program as a filter, in place of the present one. Returns true if there was a pin without a filter.
fn attach_filter(program: &mut SchedClassifier, link: &str, pin: &Path) -> Result<bool, Cause> {
    let replaced = program.attach_to_link(filter(link, pin)?);
    let was_detached = replaced.is_err() && pin.exists();
    let attached = if let Ok(id) = replaced {
        id
    } else {
        // The qdisc may exist already. If it cannot be created, attaching fails too.
        let _ = tc::qdisc_add_clsact(link);
        let options = NlOptions { priority: PRIORITY, handle: handle(pin), classid: None };
        program.attach_with_options(link, direction(pin), TcAttachOptions::Netlink(options))?
    };
    // Dropping the link would detach the program.
    std::mem::forget(program.take_link(attached)?);
    // Keep the pin of an earlier agent. It has another program, but records the same.
    if !pin.exists() {
        program.pin(pin)?;
    }
    Ok(was_detached)
}

/// Replaces the program of an earlier agent's link. Every packet meets one of the two programs.
fn replace(program: &mut SchedClassifier, pin: &Path) -> Result<(), Cause> {
    let old = FdLink::from(PinnedLink::from_pin(pin)?);
    let id = program.attach_to_link(old.try_into()?)?;
    // From here on, only the pin keeps the link.
    FdLink::try_from(program.take_link(id)?)?;
    Ok(())
}
