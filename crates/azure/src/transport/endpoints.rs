//! Address overrides and extra certificate authorities, for emulators, reverse proxies and private links.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::Ipv4Addr;
use std::path::Path;

use berth_io::{text, tls};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;

use crate::id::HostName;

pub const EXTRA_AUTHORITIES_MAX: usize = 64;
/// Maximum number of per-host address overrides.
pub const OVERRIDES_MAX: usize = 1_024;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// The PEM data has no certificate or an invalid one.
    #[error("authority {place}: {problem}; give a PEM file with at least one CERTIFICATE")]
    Authority {
        /// The file path, or `given PEM`.
        place: String,
        problem: String,
    },
    #[error("too many {what}: {count} (maximum {max})")]
    TooMany { what: &'static str, count: usize, max: usize },
    #[error("plain http to {host} needs an address: specify the emulator or proxy")]
    PlainWithoutAddress { host: String },
    #[error("TLS cannot be set up: {problem}")]
    Tls { problem: String },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpScheme {
    Tls,
    /// Allowed only with an explicit address override.
    Plain,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct AddressOverride {
    address: HostName,
    scheme: HttpScheme,
}

/// Maps hosts to the addresses to connect to.
///
/// The URL, TLS server name, `Host` header and signature always use the original host.
#[derive(Clone, Default)]
pub struct Endpoints {
    by_host: BTreeMap<HostName, AddressOverride>,
    fallback: Option<AddressOverride>,
    authorities: Vec<CertificateDer<'static>>,
    /// Ignores `HTTPS_PROXY`.
    pub(crate) skips_proxy: bool,
    pub(super) requires_dns: bool,
}

pub(super) fn is_loopback(name: &str) -> bool {
    name == "localhost" || name.parse::<Ipv4Addr>().is_ok_and(|ip| ip.is_loopback())
}

impl std::fmt::Debug for Endpoints {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoints")
            .field("by_host", &self.by_host)
            .field("fallback", &self.fallback)
            .field("authorities", &self.authorities.len())
            .finish()
    }
}

impl Endpoints {
    /// Uses DNS, port 443 and the public certificate authorities.
    pub fn public() -> Self {
        Self::default()
    }

    /// Connects to `address` for `host`, over TLS. The default port is 443.
    pub fn at(mut self, host: HostName, address: HostName) -> Self {
        self.by_host.insert(host, AddressOverride { address, scheme: HttpScheme::Tls });
        self
    }

    /// Connects to `address`, over TLS, for every host without its own override.
    pub fn all_at(mut self, address: HostName) -> Self {
        self.fallback = Some(AddressOverride { address, scheme: HttpScheme::Tls });
        self
    }

    /// Connects to `address` for `host`, over plain HTTP. The default port is 80. Bearer tokens are never
    /// sent to it.
    pub fn plain_at(mut self, host: HostName, address: HostName) -> Self {
        self.by_host.insert(host, AddressOverride { address, scheme: HttpScheme::Plain });
        self
    }

    /// Fails a connection while DNS fails, although the host's last addresses may still work.
    pub fn requiring_dns(self) -> Self {
        Self { requires_dns: true, ..self }
    }

    /// Trusts the certificate authorities in `pem` in addition to the public ones.
    pub fn trust_pem(mut self, pem: &[u8]) -> Result<Self, EndpointError> {
        self.add_authorities("given PEM", &mut &*pem)?;
        Ok(self)
    }

    /// Like [`Self::trust_pem`], but reads a file.
    pub fn trust_file(mut self, path: &Path) -> Result<Self, EndpointError> {
        let place = text::display_name(path);
        let mut file = std::fs::File::open(path).map_err(|error| EndpointError::Authority {
            place: place.clone(),
            problem: format!("cannot be opened: {error}"),
        })?;
        self.add_authorities(&place, &mut file)?;
        Ok(self)
    }

    /// Builds endpoints from settings. `plain` applies only to the hosts in `addresses`.
    pub fn configured(
        authority: Option<&Path>,
        all_at: Option<&HostName>,
        addresses: &BTreeMap<HostName, HostName>,
        plain: bool,
    ) -> Result<Self, EndpointError> {
        let mut endpoints = Self::public();
        if let Some(file) = authority {
            endpoints = endpoints.trust_file(file)?;
        }
        if let Some(address) = all_at {
            endpoints = endpoints.all_at(address.clone());
        }
        Ok(addresses.iter().fold(endpoints, |endpoints, (host, address)| {
            let (host, address) = (host.clone(), address.clone());
            if plain { endpoints.plain_at(host, address) } else { endpoints.at(host, address) }
        }))
    }

    fn add_authorities(&mut self, place: &str, input: &mut dyn Read) -> Result<(), EndpointError> {
        let failed = |problem: String| EndpointError::Authority { place: place.to_owned(), problem };
        let before = self.authorities.len();
        let pem = text::read_pem(input).map_err(|error| failed(format!("cannot be read: {error}")))?;
        for certificate in
            tls::parse_certificates(pem.expose()).map_err(|problem| failed(problem.to_owned()))?
        {
            self.authorities.push(certificate);
            if self.authorities.len() > EXTRA_AUTHORITIES_MAX {
                return Err(EndpointError::TooMany {
                    what: "authorities",
                    count: self.authorities.len(),
                    max: EXTRA_AUTHORITIES_MAX,
                });
            }
        }
        if self.authorities.len() == before {
            return Err(failed("holds no certificate".to_owned()));
        }
        Ok(())
    }

    pub(crate) fn check(&self) -> Result<(), EndpointError> {
        if self.by_host.len() > OVERRIDES_MAX {
            let count = self.by_host.len();
            return Err(EndpointError::TooMany { what: "address overrides", count, max: OVERRIDES_MAX });
        }
        Ok(())
    }

    pub(crate) fn roots(&self) -> Result<RootCertStore, EndpointError> {
        let mut roots = RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
        for authority in &self.authorities {
            roots.add(authority.clone()).map_err(|error| EndpointError::Authority {
                place: "given PEM".to_owned(),
                problem: format!("holds a certificate that {}", tls::certificate_problem(&error)),
            })?;
        }
        Ok(roots)
    }

    /// Returns true if the settings list an address for this host.
    pub(crate) fn has_address(&self, host: &HostName) -> bool {
        self.by_host.contains_key(host)
    }

    /// Returns endpoints that reach a token endpoint with the scheme of its URL.
    ///
    /// `all_at` does not apply to loopback. It blocks other plain HTTP endpoints, so a node that is configured for
    /// an emulator never calls the machine's metadata service.
    pub(crate) fn for_token_endpoint(&self, host: &HostName, is_plain: bool) -> Result<Self, String> {
        let address =
            match (self.by_host.get(host), self.fallback.as_ref().filter(|_| !is_loopback(host.name()))) {
                (None, Some(_)) if is_plain => {
                    return Err(format!(
                        "azure.all_at blocks the token endpoint {host}; list it in azure.addresses, or set \
                     IDENTITY_ENDPOINT to a loopback URL and set IDENTITY_HEADER"
                    ));
                }
                (Some(entry), _) | (None, Some(entry)) => entry.address.clone(),
                (None, None) => host.clone(),
            };
        let fallback = Some(AddressOverride {
            address,
            scheme: if is_plain { HttpScheme::Plain } else { HttpScheme::Tls },
        });
        Ok(Self { by_host: BTreeMap::new(), fallback, ..self.clone() })
    }

    fn find_override(&self, host: &HostName) -> Option<&AddressOverride> {
        let alias = || self.by_host.iter().find(|(key, _)| key.same_resource(host)).map(|(_, entry)| entry);
        self.by_host.get(host).or_else(alias).or(self.fallback.as_ref())
    }

    pub(crate) fn scheme(&self, host: &HostName) -> HttpScheme {
        self.find_override(host).map_or(HttpScheme::Tls, |entry| entry.scheme)
    }

    /// Returns the name and port to connect to for `host`.
    pub(crate) fn address(&self, host: &HostName) -> (String, u16) {
        let (target, scheme) = match self.find_override(host) {
            Some(entry) => (&entry.address, entry.scheme),
            None => (host, HttpScheme::Tls),
        };
        let port = match scheme {
            HttpScheme::Tls => 443,
            HttpScheme::Plain => 80,
        };
        (target.name().to_owned(), target.port().unwrap_or(port))
    }

    /// Like [`Self::address`], but replaces the standard HTTP ports with the standard AMQP ports.
    pub(crate) fn amqp_address(&self, host: &HostName) -> (String, u16) {
        match self.address(host) {
            (name, 443) => (name, 5671),
            (name, 80) => (name, 5672),
            custom => custom,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(text: &str) -> HostName {
        HostName::new(text).unwrap()
    }

    #[test]
    fn amqp_uses_its_standard_port_unless_overridden() {
        let hub = host("hub-a.azure-devices.net");
        assert_eq!(Endpoints::public().amqp_address(&hub), (hub.to_string(), 5671));
        for (address, port) in [("proxy", 5671), ("proxy:443", 5671), ("proxy:8443", 8443)] {
            let endpoints = Endpoints::public().all_at(host(address));
            assert_eq!(endpoints.amqp_address(&hub), ("proxy".to_owned(), port));
        }
    }

    #[test]
    fn host_override_takes_precedence_over_fallback() {
        let endpoints = Endpoints::public()
            .at(host("a.azure-devices.net"), host("127.0.0.1:8443"))
            .plain_at(host("b.azure-devices.net"), host("localhost"))
            .all_at(host("proxy"));
        assert_eq!(endpoints.address(&host("a.azure-devices.net")), ("127.0.0.1".into(), 8443));
        assert_eq!(endpoints.address(&host("b.azure-devices.net")), ("localhost".into(), 80));
        assert_eq!(endpoints.scheme(&host("b.azure-devices.net")), HttpScheme::Plain);
        assert_eq!(endpoints.address(&host("c.azure-devices.net")), ("proxy".into(), 443));
        assert_eq!(endpoints.scheme(&host("c.azure-devices.net")), HttpScheme::Tls);
        let public = Endpoints::public();
        assert_eq!(public.address(&host("a.azure-devices.net")), ("a.azure-devices.net".into(), 443));
        assert_eq!(public.address(&host("localhost:8443")), ("localhost".into(), 8443));
    }

    #[test]
    fn token_endpoint_keeps_its_scheme_and_obeys_overrides() {
        let direct = Endpoints::public();
        let emulated = Endpoints::public().all_at(host("emulator")).plain_at(host("listed"), host("mock:1"));
        for (endpoints, name, scheme, expected) in [
            (&direct, "metadata.example", HttpScheme::Plain, Some(("metadata.example", 80))),
            (&direct, "login.example", HttpScheme::Tls, Some(("login.example", 443))),
            (&emulated, "metadata.example", HttpScheme::Plain, None),
            (&emulated, "login.example", HttpScheme::Tls, Some(("emulator", 443))),
            (&emulated, "127.0.0.1:9", HttpScheme::Plain, Some(("127.0.0.1", 9))),
            (&emulated, "listed", HttpScheme::Plain, Some(("mock", 1))),
            (&emulated, "listed", HttpScheme::Tls, Some(("mock", 1))),
        ] {
            let name = host(name);
            let actual = endpoints.for_token_endpoint(&name, scheme == HttpScheme::Plain).ok();
            let actual = actual.map(|actual| (actual.address(&name), actual.scheme(&name)));
            assert_eq!(
                actual,
                expected.map(|(address, port)| ((address.to_owned(), port), scheme)),
                "{name}"
            );
        }
    }

    #[test]
    fn pem_without_certificate_is_rejected() {
        let error = Endpoints::public().trust_pem(b"not a pem").unwrap_err();
        assert!(error.to_string().contains("holds no certificate"));
        let error = Endpoints::public().trust_file(Path::new("/no/such/ca.pem")).unwrap_err();
        assert!(error.to_string().contains("/no/such/ca.pem"));
    }
}
