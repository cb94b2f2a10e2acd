//! Who has declared a service. The record has no field for that, because agents of all releases compare its two version numbers.

use crate::Service;

/// The source of a service's declaration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceOrigin {
    /// The labels of containers outside a Swarm.
    Labels,
    /// An operator, with a stack file or a command.
    Operator,
    /// A Swarm.
    Swarm,
}

impl ServiceOrigin {
    /// Returns the [`Service::turn`] with which this source replaces a declaration of the turn `known`. An operator's turns are
    /// odd, so labels take over only a service that an operator has removed.
    pub const fn next_turn(self, known: u32) -> u32 {
        match self {
            Self::Labels => known.saturating_add(known % 2),
            Self::Operator => known | 1,
            Self::Swarm => known,
        }
    }
}

impl Service {
    /// Returns the source of the declaration.
    pub const fn origin(&self) -> ServiceOrigin {
        if self.spec_version >= Self::FIRST_OF_SWARM {
            ServiceOrigin::Swarm
        } else if self.is_operators() {
            ServiceOrigin::Operator
        } else {
            ServiceOrigin::Labels
        }
    }

    /// Returns true if an operator has declared or removed the service. It may be a Swarm's service too.
    pub const fn is_operators(&self) -> bool {
        ServiceOrigin::Operator.next_turn(self.turn) == self.turn
    }

    /// Returns true for [`ServiceOrigin::Labels`].
    pub const fn is_of_labels(&self) -> bool {
        matches!(self.origin(), ServiceOrigin::Labels)
    }

    /// Returns true for [`ServiceOrigin::Swarm`].
    pub const fn is_of_swarm(&self) -> bool {
        matches!(self.origin(), ServiceOrigin::Swarm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_source_takes_over_with_its_own_turn() {
        let mut service = Service::new("web".parse().unwrap());
        for (origin, turn) in
            [(ServiceOrigin::Labels, 0), (ServiceOrigin::Operator, 1), (ServiceOrigin::Labels, 2)]
        {
            service.turn = origin.next_turn(service.turn);
            assert_eq!((service.origin(), service.turn), (origin, turn));
        }
        service.spec_version = Service::FIRST_OF_SWARM;
        assert_eq!(service.origin(), ServiceOrigin::Swarm);
    }
}
