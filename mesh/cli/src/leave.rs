//! The command `portolan leave`.

use std::time::Duration;

use portolan_api::{IdentityList, Leave, Left};
use portolan_command::{
    Host,
    client::ClientError,
    configuration::{Sources, configuration},
    connection::{client, runtime},
    failure::Failure,
    machine::ThisMachine,
    output::{complain, print},
};
use portolan_config::{ConfigKey, Flags};

use crate::args::LeaveArgs;

/// The time limit for leaving. The agent waits for the drain times of the node's services.
const LEAVE_TIMEOUT: Duration = Duration::from_hours(1);

const LAST_SIGNER: &str = "this deletes the key of the cluster's only signer; the other nodes keep running, but cannot admit or remove nodes until you run `portolan identity recover NAME` on each of them";

/// Leaves the cluster. With `--clean` this also works if no agent runs.
pub(crate) fn leave(host: &Host, socket: Option<String>, args: LeaveArgs) -> Result<(), Failure> {
    let client = client(socket.clone()).with_timeout(LEAVE_TIMEOUT);
    let body = Leave { clean: args.clean };
    let left = runtime()?.block_on(async {
        if args.clean && client.get("/v1/identity").await.is_ok_and(|list| is_last_signer(&list)) {
            complain(&[LAST_SIGNER.to_owned()]);
        }
        client.post::<Left>("/v1/leave", &body).await
    });
    match left {
        Ok(Left { warnings }) => {
            complain(&warnings);
            print("left\n")
        }
        Err(ClientError::Unreachable { source, .. })
            if args.clean && source.kind() != std::io::ErrorKind::PermissionDenied =>
        {
            let mut flags = Flags::default();
            // The removal needs neither a key nor an address, and both may no longer exist.
            flags.0.set_flag(ConfigKey::Insecure, "true");
            flags.0.set_flag(ConfigKey::Advertise, "127.0.0.1");
            for (key, dir) in
                [(ConfigKey::StateDir, args.state_dir), (ConfigKey::BpfDir, args.bpf_dir)]
            {
                if let Some(dir) = dir {
                    flags.0.set_flag(key, &dir);
                }
            }
            let config = configuration(
                socket,
                Sources { config: args.config, flags },
                ThisMachine::default(),
            )?;
            if (host.has_last_signer)(&config) {
                complain(&[LAST_SIGNER.to_owned()]);
            }
            complain((host.dns_warning)(&config).as_slice());
            (host.clean)(&config).map_err(Failure::Failed)?;
            print("no agent was running; removed what an earlier agent left behind\n")
        }
        Err(error) => Err(error.into()),
    }
}

fn is_last_signer(list: &IdentityList) -> bool {
    list.nodes.len() > 1 && list.nodes.iter().all(|node| node.signer == node.me)
}
