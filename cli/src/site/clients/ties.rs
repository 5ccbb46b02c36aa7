//! The clients' part in `protect`: only the site with the origins admits them, so none meets a standby.

use anyhow::{Result, bail};
use levee_protocol::api::site::clients::{Detail, HomeState};
use levee_protocol::api::site::protection::Exclusions;
use levee_protocol::api::site::resources::MQTT_PREFIX;

use super::moves::listed;
use super::{read, request, send};
use crate::site::accounts;
use crate::site::api::Snapshot;

/// Whether an account's clients have yet to be tied to `from`. Fails if that would take them from their streams, as when the command
/// runs in the wrong site.
pub(in crate::site) async fn is_needed(here: &Snapshot, from: &str, excluded: &Exclusions) -> Result<bool> {
    let site = here.name();
    // `protect` replaces the streams of MQTT if they are unused, and otherwise reports them.
    let own = here.own_streams().filter(|name| !excluded.contains(name) && !name.starts_with(MQTT_PREFIX));
    let obstacle = match read(here, Detail::Home).await?.home.map(|home| (home.state, home.site)) {
        Some((HomeState::Moved, to)) if to == from => return Ok(false),
        Some((HomeState::Moving, to)) => {
            bail!(accounts::note(
                here.account(),
                &format!("first finish the failover, with `levee site switchover` in {to}")
            ))
        }
        Some((HomeState::Moved, to)) => format!("the clients belong to {to}"),
        Some((HomeState::Anywhere, _)) | None => match listed(own.map(|name| here.whole_name(name))) {
            Some(names) => format!("{site} has streams of its own ({names})"),
            None => return Ok(true),
        },
    };
    let refusal = format!(
        "nothing was changed, because {obstacle}. Run this command in the site that is to stand by, or pass --keep-clients to create \
         standbys here and leave the clients where they are"
    );
    bail!(accounts::note(here.account(), &refusal))
}

/// Has this site turn the accounts' clients away. The other site need not confirm that, because it admits them already.
pub(in crate::site) async fn tie(sites: Vec<&Snapshot>, from: &str) -> Result<()> {
    let requests = sites.into_iter().map(|here| (here, request(HomeState::Moved, here.name(), from, true)));
    send(requests.collect()).await.map(drop)
}
