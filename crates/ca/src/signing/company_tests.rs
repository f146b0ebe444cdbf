// SPDX-License-Identifier: Apache-2.0
//! CAs in the shapes that common PKI products issue. OpenSSL creates them, and verifies what they sign.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

use super::*;

const RSA: &str = "-newkey rsa:2048";
const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-384";
const USAGE: &str = "-addext keyUsage=critical,digitalSignature,keyCertSign,cRLSign";
const URLS: &str = "-addext crlDistributionPoints=URI:http://pki.example/crl -addext 'authorityInfoAccess=caIssuers;URI:http://pki.example/ca'";

/// A directory with the four files of a plugged-in CA.
struct Pki(TempDir);

impl Pki {
    /// Takes the options of `openssl req` for each CA, from the root down.
    fn new(levels: &[&str]) -> Self {
        let pki = Self(tempfile::tempdir().unwrap());
        // Company CAs encode names as PrintableString or BMPString, where rcgen would use UTF8String.
        pki.run(r"printf '[req]\nstring_mask=pkix\ndistinguished_name=name\n[name]\n' >config; touch cert-chain.pem");
        for (level, options) in levels.iter().enumerate() {
            let issuer = if level == 0 {
                ""
            } else {
                "-CA ca-cert.pem -CAkey ca-key.pem"
            };
            let mark = if options.contains("basicConstraints") {
                ""
            } else {
                "-addext basicConstraints=critical,CA:TRUE"
            };
            pki.run(&format!(
                "openssl req -config config -utf8 -x509 -nodes -days 30 {mark} {options} {issuer} -keyout key -out {level}
                 cat {level} cert-chain.pem >chain; mv chain cert-chain.pem; cp {level} ca-cert.pem; mv key ca-key.pem; cp 0 root-cert.pem"
            ));
        }
        pki
    }

    fn with_intermediate(options: &str) -> Self {
        Self::new(&[
            &format!("{P256} -subj /CN=root"),
            &format!("{P256} -subj /CN=mesh {options}"),
        ])
    }

    fn run(&self, script: &str) {
        let output = Command::new("bash")
            .args(["-ec", script])
            .current_dir(&self.0)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    fn check(&self) -> Result<Ca, CaError> {
        let names = IssuedNames {
            trust_domain: TrustDomain::default(),
            linkerd: None,
            serving: vec!["istiod.istio-system.svc".parse().unwrap()],
        };
        Ca::check(
            &CaMaterial::from_directory(self.0.path())?,
            &names,
            SystemTime::now(),
        )
    }

    fn assert_signs(&self) {
        self.check().unwrap();

        let now = SystemTime::now();
        let ca = Ca::from_directory(self.0.path(), CertLifetimes::default(), now).unwrap();
        let request = CertificateParams::default()
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
        let identity = "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap();
        let chain = ca.sign(&request.pem().unwrap(), &identity, 0, now).unwrap();
        fs::write(self.0.path().join("issued"), chain.concat()).unwrap();
        self.run("openssl verify -purpose sslclient -trusted 0 -untrusted issued issued");
    }
}

#[test]
fn an_intermediate_of_vault_signs() {
    let pki = Pki::new(&[
        &format!("{RSA} -subj /CN=example.com {USAGE} -addext subjectAltName=DNS:example.com"),
        &format!(
            "{RSA} -multivalue-rdn -subj '/OU=Mesh+OU=Platform/CN=example.com Intermediate' {USAGE} {URLS}"
        ),
    ]);
    // `vault read -field` prints no final newline.
    pki.run(r#"printf %s "$(cat 1)" "$(cat 0)" >cert-chain.pem; openssl pkey -traditional -in ca-key.pem -out key; mv key ca-key.pem"#);
    pki.assert_signs();
}

#[test]
fn a_secret_of_cert_manager_signs() {
    let usage = "-addext keyUsage=critical,digitalSignature,keyEncipherment,keyCertSign";
    let pki = Pki::new(&[
        &format!("{P256} -subj /CN=root {usage}"),
        &format!("{P256} -subj /CN=issuer {usage}"),
        &format!(
            "{P256} -multivalue-rdn -subj /O=cluster.local+O=cert-manager/CN=istio-ca {usage}"
        ),
    ]);
    pki.run("cat 2 1 >tls.crt; cp 0 ca.crt; openssl pkey -traditional -in ca-key.pem -out tls.key; rm *.pem");
    pki.assert_signs();
}

#[test]
fn an_intermediate_of_step_ca_signs() {
    let limit = "-addext keyUsage=critical,keyCertSign,cRLSign -addext basicConstraints=critical,CA:TRUE,pathlen";
    Pki::new(&[
        &format!("{P256} -subj '/O=Example/CN=Example Root CA' {limit}:1"),
        &format!("{P256} -subj '/O=Example/CN=Example Intermediate CA' {limit}:0"),
    ])
    .assert_signs();
}

#[test]
fn a_subordinate_of_aws_private_ca_signs() {
    Pki::new(&[
        &format!("{P384} -sha512 -subj /C=US/O=Example/OU=Security/ST=WA/CN=root/L=Seattle {USAGE}"),
        &format!("{RSA} -sha512 -subj /C=US/O=Example/OU=Platform/OU=Mesh/CN=mesh {USAGE} {URLS} -addext basicConstraints=critical,CA:TRUE,pathlen:0"),
    ])
    .assert_signs();
}

#[test]
fn a_subordinate_of_active_directory_signs() {
    let options = format!(
        "{RSA} {USAGE} -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest -addext certificatePolicies=2.999.1 \
         -addext 1.3.6.1.4.1.311.20.2=ASN1:BMPSTRING:SubCA -addext 1.3.6.1.4.1.311.21.1=ASN1:INTEGER:0"
    );
    let pki = Pki::new(&[
        &format!("{RSA} -sha1 -subj /CN=CORP-ROOT-CA"),
        &format!("{options} -subj /DC=com/DC=example/DC=corp/CN=CORP-ISSUING-CA"),
        &format!("{options} -subj /DC=com/DC=example/DC=corp/OU=Zürich/OU=IT/CN=mesh"),
    ]);
    pki.run(r"sed -i 's/$/\r/; 1s/^/\xef\xbb\xbf/' *.pem");
    pki.assert_signs();
}

#[test]
fn every_key_type_signs() {
    for key in [
        P384,
        "-newkey ec -pkeyopt ec_paramgen_curve:P-521 -sha512",
        "-newkey ed25519",
    ] {
        Pki::new(&[
            &format!("{key} -subj /CN=root"),
            &format!("{key} -subj /CN=mesh"),
        ])
        .assert_signs();
    }
}

#[test]
fn the_name_constraint_that_the_refusal_suggests_is_accepted() {
    Pki::with_intermediate("-addext 'nameConstraints=critical,permitted;DNS:istio-system.svc'")
        .assert_signs();
}

#[test]
fn a_refused_chain_says_what_to_ask_for() {
    for (options, request) in [
        (
            "-addext 'nameConstraints=critical,permitted;URI:cluster.local'",
            "for a chain without name constraints",
        ),
        (
            "-addext 'nameConstraints=critical,permitted;DNS:example.com'",
            "for a chain without name constraints",
        ),
        (
            "-addext extendedKeyUsage=serverAuth",
            "for certificates with both",
        ),
        ("-sha1", "to sign with SHA-256"),
        (
            "-addext certificatePolicies=critical,2.999.1",
            "for a chain in which it is absent or not critical",
        ),
        (
            "-addext inhibitAnyPolicy=critical,0",
            "for a chain in which it is absent or not critical",
        ),
    ] {
        let refusal = Pki::with_intermediate(options)
            .check()
            .unwrap_err()
            .to_string();
        assert!(
            refusal.contains(&format!("Ask your PKI team {request}")),
            "{options}: {refusal}"
        );
    }
}

#[test]
fn a_wrong_root_is_named_as_the_missing_issuer() {
    let pki = Pki::with_intermediate("");
    pki.run(&format!(
        "openssl req -x509 -nodes {P256} -subj /CN=other -keyout key -out root-cert.pem"
    ));
    let refusal = pki.check().unwrap_err().to_string();
    assert!(
        refusal.contains(r#""CN=mesh" is signed by "CN=root", which is neither a root"#),
        "{refusal}"
    );
}

#[test]
fn a_file_in_another_encoding_says_how_to_convert_it() {
    for (conversion, advice) in [
        (
            "openssl x509 -in 1 -outform der -out ca-cert.pem",
            "-inform der",
        ),
        (
            "openssl crl2pkcs7 -nocrl -certfile 1 -out cert-chain.pem",
            "-print_certs",
        ),
        (
            "mv ca-key.pem key; openssl pkey -in key -aes256 -passout pass:test -out ca-key.pem",
            "is encrypted",
        ),
        (
            "mv ca-key.pem key; openssl ec -in key -aes256 -passout pass:test -out ca-key.pem",
            "is encrypted",
        ),
    ] {
        let pki = Pki::with_intermediate("");
        pki.run(conversion);
        let refusal = pki.check().unwrap_err().to_string();
        assert!(refusal.contains(advice), "{conversion}: {refusal}");
    }
}

/// Three levels. `renewed` is the issuing CA for 60 days, and `1` the same for 2 days.
fn with_renewed_issuing_ca() -> Pki {
    let pki = Pki::new(&[&format!("{P256} -subj /CN=root -days 90")]);
    let request =
        "openssl req -config config -x509 -nodes -addext basicConstraints=critical,CA:TRUE";
    pki.run(&format!(
        "mv ca-key.pem root.key
         {request} {P256} -subj /CN=issuing -days 2 -CA 0 -CAkey root.key -keyout issuing.key -out 1
         {request} -key issuing.key -subj /CN=issuing -days 60 -CA 0 -CAkey root.key -out renewed
         {request} {P256} -subj /CN=mesh -days 30 -CA 1 -CAkey issuing.key -keyout ca-key.pem -out ca-cert.pem
         {request} -key root.key -subj /CN=root -days 2 -out old-root
         {request} {P256} -subj /CN=other -days 90 -keyout other.key -out other-root
         {request} -key issuing.key -subj /CN=issuing -days 80 -CA other-root -CAkey other.key -out cross-signed"
    ));
    pki
}

#[test]
fn the_latest_certificate_of_a_renewed_ca_counts_in_any_order() {
    let pki = with_renewed_issuing_ca();
    let later = SystemTime::now() + 10 * DAY;
    for (chain, roots) in [
        ("1 renewed", "0"),
        ("renewed 1", "0"),
        ("renewed", "old-root 0"),
        ("renewed", "0 old-root"),
        // This one lasts longer, but its root is not trusted.
        ("cross-signed renewed other-root", "0"),
    ] {
        pki.run(&format!(
            "cat {chain} >cert-chain.pem; cat {roots} >root-cert.pem"
        ));
        let ca = pki.check().unwrap();
        assert!(ca.check_validity(later).is_ok(), "{chain}; {roots}");
        assert!(ca.signing_root().unwrap().not_after > later, "{roots}");
        pki.assert_signs();
    }
}

#[test]
fn an_issuer_that_expired_before_the_ca_was_issued_is_named() {
    let (root_key, key) = (
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    );
    let params = |name: &str, first_year: i32, last_year: i32| {
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(first_year, 1, 1);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        params
    };
    let root = rcgen::CertifiedIssuer::self_signed(params("root", 2000, 2010), root_key).unwrap();
    let signer = params("mesh", 2020, 3000).signed_by(&key, &root).unwrap();

    let pki = Pki(tempfile::tempdir().unwrap());
    for (name, pem) in [
        ("ca.crt", root.pem()),
        ("tls.crt", signer.pem()),
        ("tls.key", key.serialize_pem()),
    ] {
        fs::write(pki.0.path().join(name), pem).unwrap();
    }
    let refusal = pki.check().unwrap_err().to_string();
    assert!(
        refusal.contains("ca.crt expired on 2010-01-01"),
        "{refusal}"
    );
}

#[test]
fn a_pss_signature_with_a_long_salt_says_what_to_ask_for() {
    let signed_with = |salt: &str| {
        let signature = format!("-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:{salt}");
        Pki::new(&[
            &format!("{RSA} -subj /CN=root"),
            &format!("{P256} -subj /CN=mesh {signature}"),
        ])
    };
    signed_with("digest").assert_signs();
    let refusal = signed_with("max").check().unwrap_err().to_string();
    assert!(
        refusal.contains("a salt as long as the digest"),
        "{refusal}"
    );
}
