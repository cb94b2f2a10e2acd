//! The metrics of floating addresses.

use base::metrics::Exposition;

use crate::report::Report;

base::define_metrics! {
    ADDRESS_HOLDERS = Gauge "portolan_address_holders" ["address", "mode"]
        "The nodes that own a floating address, as this node knows them.";
    ADDRESS_HELD = Gauge "portolan_address_held" ["address"]
        "1 while this node owns the floating address.";
    ADDRESS_MOVED = Gauge "portolan_address_last_move_timestamp_seconds" ["address", "holder", "reason"]
        "The time at which a floating address came to its holder, with the reason.";
    ADDRESS_PROBLEMS = Gauge "portolan_address_problems" ["address"]
        "The problems of a floating address, such as a command that fails.";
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
