//! The packet filter of one namespace, as far as the agent knows it.

use std::sync::Arc;

use sandboxes::{Netns, NetnsError};

use crate::kernel::{Contents, FilterOrigin, Kernel};

/// The state of a filter in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Installed {
    /// The namespace has not been read.
    Unknown,
    Absent,
    /// An earlier agent has programmed the filter. One of 0.3 has left no origin.
    Adopted(Option<Arc<FilterOrigin>>),
    Own(Arc<Contents>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Filter {
    pub netns: Netns,
    pub installed: Installed,
    /// The error of the last operation.
    pub failure: Option<NetnsError>,
    /// True if the last write has failed, or another program has changed the filter. Any part of it may exist, so the next write
    /// replaces or removes all of it.
    is_dirty: bool,
}

impl Filter {
    pub(crate) const fn new(netns: Netns) -> Self {
        Self { netns, installed: Installed::Unknown, failure: None, is_dirty: false }
    }

    pub(crate) const fn exists(&self) -> bool {
        matches!(self.installed, Installed::Adopted(_) | Installed::Own(_))
    }

    pub(crate) fn origin(&self) -> Option<&FilterOrigin> {
        match &self.installed {
            Installed::Adopted(origin) => origin.as_deref(),
            Installed::Own(contents) => Some(&contents.origin),
            Installed::Unknown | Installed::Absent => None,
        }
    }

    /// Finds the filter of an earlier agent, or notices the loss of one that nothing restores.
    pub(crate) fn check(&mut self, kernel: &impl Kernel) {
        if matches!(self.installed, Installed::Own(_))
            && self.failure.is_none()
            && !kernel.is_unkept(&self.netns)
        {
            return;
        }
        let has_existed = self.exists();
        let read = || {
            Ok(if !kernel.has_filter(&self.netns)? {
                Installed::Absent
            } else if self.exists() {
                self.installed.clone()
            } else {
                Installed::Adopted(kernel.origin(&self.netns)?.map(Arc::new))
            })
        };
        self.failure = read().map(|now| self.installed = now).err();
        self.is_dirty |= has_existed && !self.exists();
    }

    /// Returns true if [`Self::program`] would change nothing.
    pub(crate) fn has(&self, contents: Option<&Contents>) -> bool {
        match &self.installed {
            Installed::Own(own) => !self.is_dirty && Some(&**own) == contents,
            other => !self.is_dirty && contents.is_none() && *other == Installed::Absent,
        }
    }

    /// Replaces the filter, or with `None` removes it.
    pub(crate) fn program(&mut self, kernel: &impl Kernel, contents: Option<Contents>) {
        let old = if let Installed::Own(old) = &self.installed
            && !self.is_dirty
        {
            Some(&**old)
        } else {
            None
        };
        self.failure = kernel.set_filter(&self.netns, contents.as_ref(), old).err();
        self.is_dirty = self.failure.is_some();
        if !self.is_dirty {
            self.installed = contents.map_or(Installed::Absent, |it| Installed::Own(Arc::new(it)));
        }
    }
}
