//! The commands that a node prints when its store is too damaged to run. The node never runs them itself: only an
//! operator can know that the other nodes have all the data.

use std::path::Path;

use flotilla_types::Member;

use super::single_node::quote;
use crate::config::NodeConfig;
use crate::peer::directory::Directory;
use crate::store::read_description;

const ONLY_COPY: &str = "\n\nNo other node has this data, so keep the store directory. If the node starts again, copy \
                         out what it can read. Otherwise restore a backup into a new directory \
                         (docs/guides/backup.md).";

/// Returns the text that follows the error of a damaged store. Blocks on disk I/O.
#[must_use]
pub fn instructions(config: &NodeConfig) -> String {
    let members = Directory::open(&config.store).map(|directory| directory.members()).unwrap_or_default();
    let peer_address = config.peer_advertise.as_ref().unwrap_or(&config.peer_listen);
    // A node may have taken over the address of an earlier one.
    let by_address = || members.iter().filter(|it| it.contact.peer_address == *peer_address).map(|it| it.store).max();
    let id = read_description(&config.store).map(|(identity, _)| identity.store).ok().or_else(by_address);
    let (own, others): (Vec<_>, Vec<_>) = members.iter().partition(|member| Some(member.store) == id);
    if config.single_node || (others.is_empty() && !own.is_empty()) {
        return ONLY_COPY.to_owned();
    }
    let list = |members: &[&Member], address: fn(&Member) -> &str| {
        let addresses: Vec<_> = members.iter().map(|member| address(member)).collect();
        Some(addresses.join(",")).filter(|list| !list.is_empty())
    };
    let host = list(&own, |member| &member.contact.client_address).unwrap_or_else(|| config.gateway.listen.clone());
    let hosts = list(&others, |member| &member.contact.client_address).unwrap_or_else(|| host.clone());
    let join = list(&others, |member| &member.contact.peer_address).filter(|_| config.gateway.join.is_empty());
    let mut start: Vec<_> = std::env::args_os().map(|argument| quote(Path::new(&argument))).collect();
    start.extend(join.map(|join| format!("--join {join}")));
    let (program, start) = (start.first().cloned().unwrap_or_default(), start.join(" "));
    let certs = config.gateway.certs_dir.as_ref();
    let security = certs.map_or_else(|| "--insecure".to_owned(), |dir| format!("--certs-dir {}", quote(dir)));
    let id = id.map_or_else(|| "ID_OF_THE_DEAD_NODE".to_owned(), |id| id.0.to_string());
    let store = std::path::absolute(&config.store).unwrap_or_else(|_| config.store.clone());
    let store = store.components().as_path();
    // The directory may be a mount point, and its parent may belong to another user, so the files stay within it.
    let (store, kept) = (quote(store), quote(&store.join(format!("damaged-{id}"))));
    format!(
        "\n\nThis node must be replaced. Check its disk, and check that no range is unavailable without it:\n\n  \
         {program} placement status {security} --host {hosts}\n\n\
         Then move its data aside, start it as a new node, and remove the old one. Start it with the same environment \
         variables, or through its service manager:\n\n  \
         mkdir {kept} && find {store}/ -mindepth 1 -maxdepth 1 ! -name 'damaged-*' ! -name lost+found \
         -exec mv -t {kept} {{}} +\n  \
         {start} &\n  \
         {program} ready --wait {security} --host {host}\n  \
         {program} node decommission {id} {security} --host {host}\n\n\
         Keep {kept} until the last command has succeeded."
    )
}
