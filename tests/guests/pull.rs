//! Tests that images are pulled from a real registry, in each way in which Docker reaches one.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use support::registry::{Image, Layer, Registry, digest};

use crate::containers::{User, failed, succeeded};

const MIRROR: &str = "LOCKSTEP_REGISTRY_MIRROR";
/// `ann:secret` in Base64, and as `htpasswd -B` writes it.
const LOGIN: &str = "YW5uOnNlY3JldA==";
const HTPASSWD: &str = "ann:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\n";

/// A small image with a layer that has this text.
fn version(text: &str) -> Image {
    let layers = [Layer::default().file("base", ""), Layer::default().file("version", text)];
    Image { config: json!({ "Cmd": [text] }), layers: layers.map(Layer::gzip).into() }
}

fn listed(user: &User) -> Vec<Value> {
    serde_json::from_str(&user.gets("image list --json").0).unwrap()
}

/// Serves HTTP on loopback. `answer` gets the head of each request. Returns the address, and the heads so far.
fn serve(
    answer: impl Fn(&str, TcpStream) -> io::Result<()> + Send + Sync + 'static,
) -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, heads) = (listener.local_addr().unwrap().to_string(), Arc::<Mutex<Vec<_>>>::default());
    let (seen, answer) = (heads.clone(), Arc::new(answer));
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let (head, answer) = (lines.collect::<Vec<_>>().join("\n"), answer.clone());
            seen.lock().unwrap().push(head.clone());
            std::thread::spawn(move || answer(&head, stream));
        }
    });
    (address, heads)
}

fn respond(mut stream: TcpStream, status: &str, length: usize, body: &[u8]) -> io::Result<()> {
    write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n")?;
    stream.write_all(body)
}

/// Runs a shell script in the user's home directory.
fn shell(user: &User, script: &str) -> String {
    succeeded(Command::new("sh").args(["-ec", script]).current_dir(&user.home).output().unwrap()).0
}

/// Makes `cert.pem` and `key.pem` as the registry's manual does, for 127.0.0.1 and `registry.invalid`.
fn certificate(user: &User) {
    let request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout key.pem -out cert.pem";
    shell(user, &format!("{request} -addext subjectAltName=IP:127.0.0.1,DNS:registry.invalid"));
}

/// Another registry for the user's images, with this certificate for `key.pem`.
fn with_tls(user: &User, certificate: &str) -> Registry {
    let file = |name: &str| user.home.path().join(name);
    user.registry.beside(json!({ "http": { "tls": { "certificate": file(certificate), "key": file("key.pem") } } }))
}

#[test]
fn images_are_kept_by_tag_and_digest_until_they_are_removed() {
    let user = User::with("app:1", &version("one"));
    user.is_refused("run --pull never app:1", "has not been pulled");
    user.is_refused("image pull app:2", "no such image");
    let (first, said) = user.gets("image pull app:1");
    assert!(said.contains("2 of 2 layers"), "{said}");
    assert_eq!(user.gets("image pull app:1"), (first.clone(), String::new()));

    user.registry.push("app:1", &version("two"));
    user.is_refused("run app:1", "no program `one`");
    let again = user.run("run --pull always app:1", &[]);
    failed(again.clone(), "1 of 2 layers");
    failed(again, "no program `two`");
    let pinned = first.trim().replace(":1 ", "@");
    user.is_refused(&format!("run --pull never {pinned}"), "no program `one`");
    let names: Vec<Value> = listed(&user).iter().map(|image| image["name"].clone()).collect();
    assert_eq!(names, ["app:1", &pinned]);

    // A damaged root image is made again. A registry on loopback needs no TLS.
    let root = listed(&user)[0]["root"].as_str().unwrap().to_owned();
    let intact = fs::read(&root).unwrap();
    fs::write(&root, vec![0; intact.len()]).unwrap();
    user.is_refused("run app:1", "0 of 2 layers");
    assert!(fs::read(&root).unwrap() == intact);
    let whole = format!("{}/library/{pinned}", user.registry.address());
    user.gets(&format!("image pull {whole}"));

    user.gets(&format!("image remove app:1 {whole}"));
    assert!(user.gets(&format!("image show {pinned}")).0.contains("program      one"));
    user.gets(&format!("image rm {pinned}"));
    user.is_refused("image remove app:1", "there is no image app:1");
    assert_eq!(shell(&user, "find .cache -type f -size +0"), "");
}

#[test]
fn what_does_not_have_its_digest_is_refused() {
    let (image, user) = (version("one"), User::with("app:1", &version("one")));
    let stored = |digest: &str| {
        user.registry.storage().join(format!("docker/registry/v2/blobs/sha256/{}/{}/data", &digest[7..9], &digest[7..]))
    };
    let layer = stored(&digest(&image.layers[1]));
    fs::write(&layer, image.layers[1].iter().map(|byte| byte ^ 1).collect::<Vec<_>>()).unwrap();
    user.is_refused("image pull app:1", "arrived with the digest");
    assert_eq!(listed(&user), [Value::Null; 0]);
    fs::write(layer, &image.layers[1]).unwrap();
    let pinned = user.gets("image pull app:1").0.trim().replace(":1 ", "@");

    let index = stored(pinned.split_once('@').unwrap().1);
    fs::write(&index, fs::read_to_string(&index).unwrap().replace("v4", "v3")).unwrap();
    user.is_refused(&format!("image pull {pinned}"), "arrived with the digest");
}

#[test]
fn dockers_logins_and_certificates_are_used() {
    let user = User::with("app:1", &version("one"));
    let file = |name: &str| user.home.path().join(name);
    certificate(&user);
    user.write("htpasswd", HTPASSWD);
    let tls = json!({ "certificate": file("cert.pem"), "key": file("key.pem") });
    let auth = json!({ "htpasswd": { "realm": "test", "path": file("htpasswd") } });
    let private = user.registry.beside(json!({ "http": { "tls": tls }, "auth": auth }));
    let (host, url) = (private.address(), format!("https://{}", private.address()));
    let path = format!("{}:/usr/bin:/bin", user.home.path().display());
    let pull = || user.run("image pull app:1", &[(MIRROR, &url), ("PATH", &path)]);
    failed(pull(), "certs.d");
    user.write(&format!(".config/docker/certs.d/{host}/ca.crt"), fs::read(file("cert.pem")).unwrap());
    failed(pull(), &format!("needs `docker login {host}`"));

    let configure = |config: Value| user.write(".docker/config.json", config.to_string());
    configure(json!({ "auths": { &url: { "username": "ann", "password": "wrong" } } }));
    failed(pull(), "is refused");
    configure(json!({ "auths": { host: { "auth": LOGIN } } }));
    succeeded(pull());
    let answer = r#"{"Username":"ann","Secret":"secret"}"#;
    user.write("docker-credential-test", format!("#!/bin/sh\n[ \"$1 $(cat)\" = 'get {host}' ] && echo '{answer}'\n"));
    fs::set_permissions(file("docker-credential-test"), fs::Permissions::from_mode(0o755)).unwrap();
    configure(json!({ "auths": { host: {} }, "credsStore": "test" }));
    succeeded(pull());
    configure(json!({ "credsStore": "absent", "credHelpers": { host: "test" } }));
    succeeded(pull());
    configure(json!({ "credsStore": "absent" }));
    failed(pull(), "cannot start docker-credential-absent");

    configure(json!({}));
    let auths = json!({ format!("{host}/a"): { "auth": "YTpi" }, format!("{host}/library"): { "auth": LOGIN } });
    user.write(".config/containers/auth.json", json!({ "auths": auths }).to_string());
    succeeded(pull());
}

#[test]
fn a_certificate_needs_its_name_its_dates_and_to_be_installed_or_signed_by_one_that_is() {
    let user = User::with("app:1", &version("one"));
    certificate(&user);
    shell(
        &user,
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=authority -keyout ca.key -out ca.pem
        request='openssl req -x509 -key key.pem -subj /CN=test -addext subjectAltName=IP:127.0.0'
        $request.1 -addext basicConstraints=CA:FALSE -CA ca.pem -CAkey ca.key -out signed.pem
        $request.2 -out elsewhere.pem
        openssl x509 -in cert.pem -key key.pem -days -1 -out expired.pem",
    );
    for (served, installed, error) in [
        ("signed.pem", "ca.pem", None),
        ("signed.pem", "signed.pem", None),
        ("cert.pem", "ca.pem", Some("no TLS with")),
        ("elsewhere.pem", "elsewhere.pem", Some("not valid for name")),
        ("expired.pem", "expired.pem", Some("xpired")),
    ] {
        let registry = with_tls(&user, served);
        let (host, installed) = (registry.address(), fs::read(user.home.path().join(installed)).unwrap());
        user.write(&format!(".config/containers/certs.d/{host}/ca.crt"), installed);
        let pulled = user.run("image pull app:1", &[(MIRROR, &format!("https://{host}"))]);
        match error {
            Some(error) => failed(pulled, error),
            None => drop(succeeded(pulled)),
        }
    }
}

/// As at Docker Hub, a server issues tokens, and blobs come from another one. That one fails in several ways.
#[test]
fn a_download_is_resumed_and_its_server_gets_no_token() {
    let user = User::with("app:1", &version("one"));
    certificate(&user);
    let claims = json!({
        "iss": "issuer", "aud": "registry", "exp": u32::MAX,
        "access": [{ "type": "repository", "name": "library/app", "actions": ["pull"] }],
    });
    let token = shell(
        &user,
        &format!(
            r#"encode() {{ basenc --base64url -w0 | tr -d =; }}
            chain=$(openssl x509 -in cert.pem -outform DER | base64 -w0)
            signed=$(printf '{{"alg":"RS256","x5c":["%s"]}}' "$chain" | encode).$(printf %s '{claims}' | encode)
            printf %s "$signed.$(printf %s "$signed" | openssl dgst -sha256 -sign key.pem | encode)""#
        ),
    );
    let token = json!({ "token": token }).to_string();
    let (issuer, asked) = serve(move |_, stream| respond(stream, "200 OK", token.len(), token.as_bytes()));
    let (storage, attempts) = (user.registry.storage(), Mutex::new(Vec::new()));
    let (mirror, downloads) = serve(move |head, stream| {
        let path = head.split(' ').nth(1).unwrap();
        let (bytes, mut attempts) = (fs::read(storage.join(&path[1..]))?, attempts.lock().unwrap());
        attempts.push(path.to_owned());
        let from = head.split_once("range: bytes=").and_then(|(_, range)| range.split('-').next()?.parse().ok());
        match (attempts.iter().filter(|earlier| *earlier == path).count(), from) {
            (1, _) => respond(stream, "503 Service Unavailable", 0, b""),
            (_, None) => respond(stream, "200 OK", bytes.len(), &bytes[..40]),
            (_, Some(from)) => {
                let status = format!("206 Partial Content\r\nContent-Range: bytes {from}-{}/*", bytes.len() - 1);
                respond(stream, &status, bytes.len() - from, &bytes[from..])
            }
        }
    });
    let bundle = user.home.path().join("cert.pem");
    let realm = format!("http://{issuer}/token");
    let hub = user.registry.beside(json!({
        "auth": { "token": { "realm": realm, "service": "registry", "issuer": "issuer", "rootcertbundle": bundle } },
        "middleware": { "storage": [{ "name": "redirect", "options": { "baseurl": format!("http://{mirror}") } }] },
    }));
    user.write(".docker/config.json", json!({ "auths": { hub.address(): { "auth": LOGIN } } }).to_string());
    succeeded(user.run("image pull app:1", &[(MIRROR, &hub.url())]));

    let (asked, downloads) = (asked.lock().unwrap(), downloads.lock().unwrap());
    assert!(asked[0].contains("?service=registry&scope=repository%3Alibrary%2Fapp%3Apull "), "{asked:?}");
    assert!(asked.len() == 1 && asked[0].contains(&format!("Basic {LOGIN}")), "{asked:?}");
    assert_eq!(downloads.iter().filter(|head| head.contains("range: bytes=40-")).count(), 3, "{downloads:?}");
    assert!(!downloads.iter().any(|head| head.to_lowercase().contains("authorization")), "{downloads:?}");
}

#[test]
fn a_registry_behind_a_redirect_gets_an_anonymous_token() {
    let user = User::with("app:1", &version("one"));
    let redirect = |head: &str, stream, to: &str| {
        let path = head.split(' ').nth(1).unwrap();
        respond(stream, &format!("307 Temporary Redirect\r\nLocation: http://{to}{path}"), 0, b"")
    };
    let token = br#"{"token": "anybody"}"#;
    let (issuer, asked) = serve(move |_, stream| respond(stream, "200 OK", token.len(), token));
    let challenge = format!("401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"http://{issuer}/token\"");
    let registry = user.registry.address().to_owned();
    let (guard, _) = serve(move |head, stream| match head.contains("Bearer anybody") {
        true => redirect(head, stream, &registry),
        false => respond(stream, &challenge, 0, b""),
    });
    let (front, _) = serve(move |head, stream| redirect(head, stream, &guard));
    user.write(".docker/config.json", json!({ "auths": { &front: { "auth": LOGIN } } }).to_string());
    succeeded(user.run("image pull app:1", &[(MIRROR, &format!("http://{front}"))]));
    let asked = asked.lock().unwrap();
    assert!(!asked.is_empty() && !asked.concat().contains(LOGIN), "{asked:?}");
}

#[test]
fn a_proxy_gets_plain_requests_and_tunnels_tls() {
    let user = User::with("app:1", &version("one"));
    certificate(&user);
    user.write(".docker/certs.d/registry.invalid/ca.crt", fs::read(user.home.path().join("cert.pem")).unwrap());
    let encrypted = with_tls(&user, "cert.pem");
    let [plain, tunnelled] = [user.registry.address(), encrypted.address()].map(str::to_owned);
    let later = Arc::<Mutex<Vec<String>>>::default();
    let seen = later.clone();
    let (proxy, first) = serve(move |head, mut client| {
        let is_tunnel = head.starts_with("CONNECT registry.invalid:443 ");
        let mut server = TcpStream::connect(if is_tunnel { &tunnelled } else { &plain })?;
        let (mut requests, mut forward, seen) = (client.try_clone()?, server.try_clone()?, seen.clone());
        if is_tunnel {
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
            std::thread::spawn(move || io::copy(&mut requests, &mut forward).and(forward.shutdown(Shutdown::Write)));
        } else {
            write!(server, "{head}\n\n")?;
            std::thread::spawn(move || {
                for line in BufReader::new(requests).lines().map_while(Result::ok) {
                    seen.lock().unwrap().push(line.clone());
                    writeln!(forward, "{line}")?;
                }
                forward.shutdown(Shutdown::Write)
            });
        }
        io::copy(&mut server, &mut client).map(drop)
    });
    let proxy = format!("ann:secret@{proxy}");
    let pull = |mirror, variable| {
        let variables = [(MIRROR, mirror), (variable, &*proxy), ("NO_PROXY", "other.invalid")];
        succeeded(user.run("image pull app:1", &variables));
        first.lock().unwrap().drain(..).collect::<Vec<_>>().join("\n")
    };
    let (first_requests, later) =
        (pull("http://registry.invalid:5000", "HTTP_PROXY"), later.lock().unwrap().join("\n"));
    for requests in [first_requests, later] {
        let count = |text: &str| requests.matches(text).count();
        let (all, login) = (count(" HTTP/1.1"), format!("Proxy-Authorization: Basic {LOGIN}"));
        assert!(all > 0 && [count("GET http://registry.invalid:5000/v2/"), count(&login)] == [all; 2], "{requests}");
    }
    assert!(pull("https://registry.invalid", "HTTPS_PROXY").starts_with("CONNECT registry.invalid:443 "));
}
