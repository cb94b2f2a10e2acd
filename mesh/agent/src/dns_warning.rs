//! Warns of the containers that depend on the agent's DNS server.

use portolan_command::table::shorten;
use portolan_config::Config;
use portolan_docker::dns_clients;
use portolan_model::with_causes;

const LISTED_CONTAINERS: usize = 20;

/// Returns a warning if containers lose their DNS server with the agent, or if the engine cannot say so.
pub(crate) async fn dns_warning(config: &Config) -> Option<String> {
    let server = config.dns_address?;
    let socket = config.docker.socket().filter(|socket| socket.exists())?;
    let remedy = format!("remove {server} from their DNS settings, and recreate them");

    match dns_clients(socket, server).await {
        Ok(names) if names.is_empty() => None,
        Ok(names) => Some(format!(
            "warning: these containers use Portolan's DNS server, and cannot resolve names without it: {}; {remedy}",
            shorten(&names, LISTED_CONTAINERS)
        )),
        Err(error) => Some(format!(
            "warning: cannot check whether containers use Portolan's DNS server ({}); if any do, {remedy}",
            with_causes(&error)
        )),
    }
}
