//! The authority of a site: it signs the certificates of hosts, storage nodes, arbiters and operators.

use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType,
};

use crate::{Keys, Role};

/// How long an authority's certificate is valid.
const AUTHORITY_TIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Certificates are valid this long before they are made, because the clocks of hosts differ.
const CLOCK_DIFFERENCE: Duration = Duration::from_secs(24 * 3600);

/// Why keys cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// The name is not one of a host, or has a meaning for lockstep.
    #[error(
        "`{0}` is not a name for a certificate: use letters, digits, `-` and `.`, or an address, and no name that ends \
         with `.lockstep`"
    )]
    Name(String),
    /// The keys cannot be made.
    #[error("cannot make keys")]
    Keys(#[from] rcgen::Error),
}

/// The authority of a site.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    parameters: CertificateParams,
}

impl Authority {
    /// Makes a new one.
    pub fn new() -> Result<Self, IssueError> {
        Ok(Self::with_key(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// The authority with this private key, in PEM.
    pub(crate) fn from_key(pem: &str) -> Result<Self, IssueError> {
        Ok(Self::with_key(KeyPair::from_pem(pem)?))
    }

    /// The same in PKCS #8.
    pub(crate) fn from_der(key: &[u8]) -> Result<Self, IssueError> {
        Ok(Self::with_key(KeyPair::try_from(key)?))
    }

    fn with_key(key: KeyPair) -> Self {
        // The name comes from the key. So two authorities have different names, and a certificate of the wrong one is
        // named as such.
        let number: String = key.public_key_raw().iter().skip(1).take(8).map(|byte| format!("{byte:02x}")).collect();
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = subject(DnType::CommonName, &format!("lockstep site {number}"));
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        Authority { issuer: Issuer::new(parameters.clone(), key), parameters }
    }

    /// Its private key, in PEM.
    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Its certificate, in PEM, for everybody who trusts it.
    pub(crate) fn certificate(&self, now: SystemTime) -> Result<String, IssueError> {
        self.certificate_for(now..now + AUTHORITY_TIME)
    }

    fn certificate_for(&self, valid: Range<SystemTime>) -> Result<String, IssueError> {
        let mut parameters = self.parameters.clone();
        parameters.not_before = (valid.start - CLOCK_DIFFERENCE).into();
        parameters.not_after = valid.end.into();
        Ok(parameters.self_signed(self.issuer.key())?.pem())
    }

    /// Makes keys that trust no other authority.
    pub fn keys_of_its_own(&self, name: &str, roles: &[Role], valid: Range<SystemTime>) -> Result<Keys, IssueError> {
        Ok(Keys { pem: self.issue(name, roles, valid.clone(), &self.certificate_for(valid)?)? })
    }

    /// Makes a private key and a certificate for `name`, in PEM, and adds `trusted`: the certificates of the
    /// authorities that the owner shall trust.
    pub fn issue(
        &self,
        name: &str,
        roles: &[Role],
        valid: Range<SystemTime>,
        trusted: &str,
    ) -> Result<String, IssueError> {
        let is_letter = |letter: char| letter.is_ascii_alphanumeric() || "-.".contains(letter);
        let invalid = || IssueError::Name(name.into());
        if name.to_ascii_lowercase().ends_with(".lockstep") {
            return Err(invalid());
        }
        let own = match name.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) if !name.is_empty() && name.len() <= 64 && name.chars().all(is_letter) => {
                SanType::DnsName(name.try_into()?)
            }
            Err(_) => return Err(invalid()),
        };
        let mut parameters = CertificateParams::default();
        // An etcd with passwords refuses every request whose certificate has a common name.
        parameters.distinguished_name = subject(DnType::OrganizationalUnitName, name);
        parameters.subject_alt_names.push(own);
        for role in roles {
            parameters.subject_alt_names.push(SanType::DnsName(role.dns_name().try_into()?));
        }
        // No key usage is stated: QEMU 10.0 would demand key encipherment, which RFC 8813 forbids for these keys.
        parameters.use_authority_key_identifier_extension = true;
        parameters.not_before = (valid.start - CLOCK_DIFFERENCE).into();
        parameters.not_after = valid.end.into();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = parameters.signed_by(&key, &self.issuer)?.pem();
        Ok(format!("{}{certificate}{trusted}", key.serialize_pem()))
    }
}

fn subject(kind: DnType, name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(kind, name);
    names
}
