//! The name of a certificate's owner.

use rustls::pki_types::CertificateDer;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};

use super::expiry::parse;

/// Returns the first common name, or else the first URI or DNS name. Returns `None` if the
/// certificate has none of these names, or if the common name cannot be decoded.
pub(crate) fn owner_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let fields = parse(certificate)?;
    if let Some(name) = fields.subject().common_name().ok()? {
        return Some(name.value().into_owned());
    }
    let (_, SubjectAltName(names)) = fields.get_extension().ok()??;
    names.iter().find_map(|name| match name {
        GeneralName::UniformResourceIdentifier(text) | GeneralName::DnsName(text) => {
            Some(text.as_str().to_owned())
        }
        _ => None,
    })
}

/// Returns the last common name, which Go and etcd use, if the certificate has several. It is empty
/// if it cannot be decoded, so that no other name takes its place.
pub(crate) fn last_common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let fields = parse(certificate)?;
    let names = fields
        .subject()
        .iter()
        .filter(|part| part.oid == COMMON_NAME);
    let last = DirectoryString::try_from(&names.skip(1).last()?.value);
    Some(last.map_or(String::new(), |name| name.value().into_owned()))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};

    use super::*;

    fn name_of(common_name: Option<&str>, others: &[SanType]) -> Option<String> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::OrganizationName, "org");
        if let Some(name) = common_name {
            params.distinguished_name.push(DnType::CommonName, name);
        }
        params.subject_alt_names = others.to_vec();
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        owner_name(certificate.der())
    }

    #[test]
    fn common_name_takes_precedence_over_the_first_uri_or_dns_name() {
        let address = SanType::IpAddress([127, 0, 0, 1].into());
        let uri = SanType::URI("spiffe://example/app".try_into().unwrap());
        let host = SanType::DnsName("app.example".try_into().unwrap());
        let all = [address, uri, host];
        assert_eq!(name_of(Some("Zoë's app"), &all).unwrap(), "Zoë's app");
        assert_eq!(name_of(None, &all).unwrap(), "spiffe://example/app");
        assert_eq!(name_of(None, &all[2..]).unwrap(), "app.example");
        assert_eq!(name_of(None, &all[..1]), None);
        assert_eq!(name_of(None, &[]), None);
        assert_eq!(owner_name(&CertificateDer::from(&b"\x30\x00"[..])), None);
    }
}
