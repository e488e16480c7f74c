//! Chooses the proxy for a URL from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, as Docker does.

use anyhow::Context;
use ureq::Proxy;
use ureq::http::Uri;

use super::settings::{is_in_network, is_loopback};

fn variable(name: &str) -> Option<String> {
    [name, &name.to_lowercase()].iter().filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
}

/// `None`: connect directly.
pub(super) fn of(url: &Uri) -> anyhow::Result<Option<Proxy>> {
    let (name, usual_port) = if url.scheme_str() == Some("https") { ("HTTPS_PROXY", 443) } else { ("HTTP_PROXY", 80) };
    let (host, port) = (url.host().unwrap_or_default(), url.port_u16().unwrap_or(usual_port));
    if is_loopback(host) || is_excepted(&variable("NO_PROXY").unwrap_or_default(), host, port) {
        return Ok(None);
    }
    // The message leaves out the value, which may contain a password.
    let parse = |proxy: String| Proxy::new(&proxy).ok().filter(|_| !proxy.starts_with("socks"));
    variable(name)
        .map(|proxy| parse(proxy).with_context(|| format!("{name} is not the URL of an HTTP proxy")))
        .transpose()
}

/// Whether a list of domains, addresses and networks has this server.
fn is_excepted(list: &str, host: &str, port: u16) -> bool {
    let host = host.to_ascii_lowercase();
    list.to_ascii_lowercase().split(',').map(str::trim).filter(|entry| !entry.is_empty()).any(|entry| {
        let name = entry.strip_suffix(&format!(":{port}")).unwrap_or(entry);
        let is_below = host.ends_with(&format!(".{}", name.trim_start_matches(['*', '.'])));
        entry == "*" || host == name || is_below || is_in_network(&host, entry)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_are_domains_and_networks() {
        let is = |host| is_excepted("corp.example, .lan,10.0.0.0/8,other.example:5000", host, 443);
        assert!(["corp.example", "A.corp.example", "r.lan", "10.1.2.3"].into_iter().all(is));
        assert!(!["notcorp.example", "lan", "11.1.2.3", "other.example"].into_iter().any(is));
    }
}
