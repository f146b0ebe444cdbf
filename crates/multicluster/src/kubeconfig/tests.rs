// SPDX-License-Identifier: Apache-2.0

use super::*;

const SERVER: &str = "server: 'https://east.test:6443'";

fn document(cluster: &str, user: &str) -> String {
    format!(
        "current-context: c\ncontexts: [{{name: c, context: {{cluster: k, user: u}}}}]\n\
         clusters: [{{name: k, cluster: {{{cluster}}}}}]\nusers: [{{name: u, user: {{{user}}}}}]\n"
    )
}

fn pem(label: &str) -> String {
    BASE64.encode(format!(
        "-----BEGIN {label}-----\nAQID\n-----END {label}-----\n"
    ))
}

#[test]
fn inline_credentials_are_read_and_never_printed() {
    let (certificate, key) = (pem("CERTIFICATE"), pem("PRIVATE KEY"));
    let cluster = format!(
        "{SERVER}, certificate-authority-data: {certificate}, tls-server-name: api, insecure-skip-tls-verify: false"
    );
    let user =
        format!("token: hush, client-certificate-data: {certificate}, client-key-data: {key}");
    let parsed = Kubeconfig::parse(&document(&cluster, &user), Directories::Refused).unwrap();
    let credentials = Credentials {
        roots: vec![vec![1, 2, 3]],
        server_name: Some("api".into()),
        token: Some("hush".into()),
        client_certificate: Some((certificate, key)),
    };
    let url = Uri::from_static("https://east.test:6443");
    assert!(parsed.0 == Target::Server(url, Box::new(credentials)));
    assert_eq!(
        format!("{parsed:?} {:?}", parsed.connection().unwrap()),
        "Kubeconfig(https://east.test:6443) Connection(https://east.test:6443/)"
    );
}

#[test]
fn a_refusal_names_field_and_cause_and_quotes_no_value() {
    let user = |fields: &str| document(SERVER, fields);
    let cluster = |fields: &str| document(&format!("{SERVER}, {fields}"), "");
    let server = |url: &str| document(&format!("server: '{url}'"), "token: hush");
    let certificate = pem("CERTIFICATE");
    #[rustfmt::skip]
    let cases = [
        (user("exec: {command: hush}"), "users[0].user.exec: credential plugins"),
        (user("auth-provider: {name: hush}"), "users[0].user.auth-provider: credential plugins"),
        (user("tokenFile: /hush"), "users[0].user.tokenFile: file references"),
        (user("client-key: /hush"), "users[0].user.client-key: file references"),
        (user("client-certificate: /hush"), "users[0].user.client-certificate: file references"),
        (user("password: hush"), "users[0].user.password: basic authentication"),
        (user("as: hush"), "users[0].user.as: impersonation"),
        (user("hush: x"), "users[0].user: has a field other than token"),
        (user("token: [hush]"), "users[0].user.token: is not a string"),
        (user(r#"token: "hush\nx""#), "users[0].user.token: has a character"),
        (user(&format!("client-certificate-data: {certificate}")), "users[0].user.client-key-data: is required"),
        (
            user(&format!("client-certificate-data: {certificate}, client-key-data: hush")),
            "users[0].user.client-key-data: has no private key",
        ),
        (user("}}, {name: unused, user: {exec: {command: hush}"), "users[1].user.exec: credential plugins"),
        (user("}}, {name: u, user: {token: hush"), "users[1].name: is not unique"),
        (cluster("certificate-authority: /hush"), "clusters[0].cluster.certificate-authority: file references"),
        (cluster("certificate-authority-data: hush!"), "clusters[0].cluster.certificate-authority-data: is not base64"),
        (cluster("certificate-authority-data: hush"), "clusters[0].cluster.certificate-authority-data: has no cert"),
        (cluster("insecure-skip-tls-verify: true"), "clusters[0].cluster.insecure-skip-tls-verify: the server must"),
        (cluster("proxy-url: 'http://hush.test'"), "clusters[0].cluster.proxy-url: proxies are not supported"),
        (server(""), "clusters[0].cluster.server: is required"),
        (server("hush.test"), "clusters[0].cluster.server: is not an https URL"),
        (server("https://a:hush@east.test"), "clusters[0].cluster.server: must not have a user name"),
        (server("http://east.test"), "clusters[0].cluster.server: credentials and certificates need an https URL"),
        (server("file:///hush"), "clusters[0].cluster.server: a directory is allowed only with"),
        (user("").replace("current-context: c", "current-context: hush"), "current-context: names no entry"),
        ("token: hush".into(), "current-context: is required"),
        ("a: b\ntoken: *hush".into(), "kubeconfig: is not valid YAML (line 2)"),
        ("hush".into(), "kubeconfig: is not one YAML mapping"),
    ];
    for (text, expected) in cases {
        let error = Kubeconfig::parse(&text, Directories::Refused)
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with(expected) && !error.contains("hush"),
            "{text}: {error}"
        );
    }
}

#[test]
fn a_directory_must_be_an_absolute_path() {
    let parse = |url| {
        Kubeconfig::parse(
            &document(&format!("server: '{url}'"), ""),
            Directories::Allowed,
        )
    };
    assert_eq!(parse("file:///east").unwrap().server(), "file:///east");
    assert_eq!(
        parse("file://east").unwrap_err().cause,
        "the directory is not an absolute path"
    );
}
