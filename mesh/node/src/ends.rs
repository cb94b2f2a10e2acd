//! The statements by which other nodes learn that tasks have ended unheard: a new boot, and a manager's word.

use portolan_model::TaskId;

use super::Node;

impl Node {
    /// Publishes the number of the machine's boot.
    #[must_use]
    pub fn with_boot(self, boot: Option<u32>) -> Self {
        Self { boot, ..self }
    }

    /// Publishes that tasks of other nodes have ended, for as long as those nodes publish them.
    pub fn set_ended(&mut self, tasks: impl IntoIterator<Item = TaskId>) {
        self.ended.extend(tasks);
    }

    pub(crate) fn forget_ended(&mut self) {
        self.ended.retain(|task| self.catalog.has_task(task));
    }
}
