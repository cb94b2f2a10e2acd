//! The metrics of floating addresses.

use base::metrics::Exposition;

use crate::report::Report;

base::define_metrics! {
    ADDRESS_HOLDERS = Gauge "portolan_address_holders" ["address", "mode"]
        "Nodes that hold the floating address, as this node sees it.";
    ADDRESS_HELD = Gauge "portolan_address_held" ["address"]
        "1 while this node owns the floating address.";
    ADDRESS_MOVED = Gauge "portolan_address_last_move_timestamp_seconds" ["address", "holder", "reason"]
        "When the floating address moved to its current holder, and why.";
    ADDRESS_PROBLEMS = Gauge "portolan_address_problems" ["address"]
        "Problems with the floating address, such as a failing command.";
}

impl Report<'_> {
    /// Adds the component's samples.
    pub fn expose(&self, to: &mut Exposition) {
        for row in self.addresses() {
            let (address, mode) = (row.address.to_string(), row.options.mode.to_string());
            to.add(&ADDRESS_HOLDERS, &[&address, &mode], row.holders.len());
            to.add(&ADDRESS_HELD, &[&address], row.holders.contains(&self.cx.config.name));
            to.add(&ADDRESS_PROBLEMS, &[&address], row.problems.len());
            if let (Some(moved), [holder]) = (&row.moved, row.holders.as_slice()) {
                to.add(&ADDRESS_MOVED, &[&address, holder, &moved.reason], moved.at_ms / 1000);
            }
        }
    }
}
