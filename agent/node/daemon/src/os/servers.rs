//! Lists the servers that this board contacts anyway, so that a change can be tested with them.

use skep_control::engine::View;
use skep_control::health::AlertSettings;
use skep_http::{Proxies, Webhook};
use skep_images::{DEFAULT_DOMAIN, Reference};
use skep_model::site::Site;
use skep_uplink::{Protocol, Server};

pub(super) fn in_use(view: View<'_>) -> Vec<Server> {
    let state = view.state();
    let route = state
        .record::<Site>("")
        .map(|site| site.route)
        .unwrap_or_default();
    let alerts: AlertSettings = state.record("").unwrap_or_default();
    let proxies = Proxies::from_environment();
    let mut urls = vec![route.proxy, proxies.https, proxies.http];
    // A board that has a proxy may not be meant to contact a server itself.
    if urls.iter().all(String::is_empty) {
        urls.extend([route.url, alerts.webhook, alerts.heartbeat]);
        let images = state
            .services()
            .map(|service| &service.spec.task_template.container_spec.image);
        let references = images.filter_map(|image| image.parse::<Reference>().ok());
        // An image that was built or loaded has Docker Hub's name too, and has never been there.
        let pulled = references.filter(|reference| reference.domain != DEFAULT_DOMAIN);
        urls.extend(pulled.map(|reference| format!("https://{}", reference.domain)));
    }
    let mut servers = Vec::new();
    for server in urls.iter().filter_map(|url| server_of(url)) {
        if !servers.contains(&server) {
            servers.push(server);
        }
    }
    servers
}

fn server_of(url: &str) -> Option<Server> {
    let scheme = if url.contains("://") { "" } else { "http://" };
    let origin = Webhook::parse(&format!("{scheme}{url}")).ok()?.origin();
    let (host, port) = origin.split_once("://")?.1.rsplit_once(':')?;
    Some(Server::new(host, port.parse().ok()?, Protocol::Tcp))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_the_host_and_the_port_of_a_url() {
        for (url, expected) in [
            ("", None),
            (
                "https://site:password@example.org/shops",
                Some(("example.org", 443)),
            ),
            ("proxy:3128", Some(("proxy", 3128))),
            ("https://[fd77::1]:5000", Some(("fd77::1", 5000))),
        ] {
            let expected = expected.map(|(host, port)| Server::new(host, port, Protocol::Tcp));
            assert_eq!(server_of(url), expected);
        }
    }
}
