//! firewalld's lock on its table, which keeps Portolan's exceptions out.

use crate::netlink;

/// The table with all of firewalld's rules.
pub const FIREWALLD_TABLE: &str = "inet firewalld";

/// The command that removes the lock. An older `firewalld.conf` lacks the key, whose default is `yes`.
pub const UNLOCK_FIREWALLD: &str = "sed -i -e '/^NftablesTableOwner=/d' -e '1i NftablesTableOwner=no' \
    /etc/firewalld/firewalld.conf && systemctl restart firewalld";

/// Returns true if the table has the flag `owner`. The version does not tell, because distributions backport the lock.
///
/// A kernel that cannot be asked has no nftables, which [`crate::check`] reports.
pub fn is_firewalld_locked() -> bool {
    netlink::is_owned(FIREWALLD_TABLE).is_ok_and(|is_owned| is_owned)
}
