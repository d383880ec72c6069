//! Tests of secrets, configs, and the registry logins that are stored like secrets.

use super::*;

#[test]
#[expect(clippy::too_many_lines, reason = "one scenario")]
fn secrets_and_configs_are_validated_and_served_only_to_nodes_that_use_them() {
    let mut node = TestNode::with_swarm();
    let spec = |name: &str, data: &[u8]| {
        Box::new(FileSpec {
            name: name.into(),
            data: data.to_vec(),
            ..FileSpec::default()
        })
    };
    let create = |kind, spec| Request::FileCreate { kind, spec };
    let secret = FileKind::Secret;
    let config = FileKind::Config;
    let Ok(RequestReply::File(id)) = node.request(create(secret, spec("pass.1", b"s"))) else {
        panic!("no secret");
    };
    node.request(create(config, spec("pass.1", b"c")))
        .expect("a name of each kind");
    for (kind, spec, status, expected) in [
        (
            secret,
            spec("pass.1", b"t"),
            409,
            "secret pass.1 already exists",
        ),
        (secret, spec("", b"t"), 400, "name must be provided"),
        (config, spec("-x", b"t"), 400, "invalid name, only 64"),
        (
            config,
            spec(&"n".repeat(65), b"t"),
            400,
            "invalid name, only 64",
        ),
        (
            secret,
            spec("x", b""),
            400,
            "secret data must be larger than 0",
        ),
        (
            secret,
            spec("x", &[7; 500 << 10]),
            400,
            "less than 512000 bytes",
        ),
    ] {
        let (code, message) = error_of(node.request(create(kind, spec)));
        assert!(
            code == status && message.contains(expected),
            "{code} {message}"
        );
    }

    let name = |spec: &mut ServiceSpec, id: &str, targets: &[&str]| {
        let references = targets.iter().map(|target| SecretReference {
            secret_id: id.into(),
            secret_name: "pass.1".into(),
            file: Some(FileTarget {
                name: (*target).into(),
                ..FileTarget::default()
            }),
        });
        spec.task_template.container_spec.secrets = references.collect();
    };
    let clash = "secret references 'pass.1' and 'pass.1' have a conflicting target: 'a'";
    for (id, targets, expected) in [
        ("nobody", &["a"][..], "secret not found: pass.1"),
        (id.as_str(), &["a", "a"], clash),
        (id.as_str(), &[""], "invalid target file name provided"),
    ] {
        let outcome = node.try_create("web", |spec| name(spec, id, targets));
        let (code, message) = error_of(outcome);
        assert!(
            code == 400 && message.contains(expected),
            "{code} {message}"
        );
    }
    let own = node.engine.view().node_id().cloned().expect("a member");
    let is_served = |node: &TestNode| node.engine.view().file_for(&own, &id).is_some();
    assert!(!is_served(&node), "no task uses it");
    node.create("web", |spec| name(spec, id.as_str(), &["a", "b"]));
    assert!(is_served(&node));
    let served = node.engine.view().file_for(&"another".into(), &id);
    assert_eq!(served, None, "it runs elsewhere");

    let remove = Request::FileRemove {
        kind: secret,
        file: "pass.1".into(),
    };
    let in_use = "secret 'pass.1' is in use by the following service: web";
    assert_eq!(error_of(node.request(remove.clone())), (400, in_use.into()));
    let version = node.engine.view().state().file(&id).expect("kept");
    let version = version.meta.version.index;
    let update = |spec| Request::FileUpdate {
        kind: secret,
        file: "pass.1".into(),
        version,
        spec,
    };
    let (_, message) = error_of(node.request(update(spec("pass.1", b"other"))));
    assert!(message.starts_with("only updates to Labels are allowed"));
    node.request(update(spec("pass.1", b"")))
        .expect("labels change");
    node.request(Request::ServiceRemove {
        service: "web".into(),
    })
    .expect("the service is removed");
    assert!(!is_served(&node));
    node.request(remove).expect("no service references it");
    let bytes = node.engine.view().state().to_snapshot();
    let restored = crate::state::State::from_snapshot(&bytes).expect("a snapshot");
    assert!(restored.file_named(config, "pass.1").is_some());
    assert!(restored.file_named(secret, "pass.1").is_none());
}

#[test]
fn content_can_be_rotated_only_with_the_rotate_label() {
    let mut node = TestNode::with_swarm();
    let config = FileKind::Config;
    let spec = |data: &[u8], rotates: &str| {
        Box::new(FileSpec {
            name: "page".into(),
            labels: [(ROTATE_LABEL.into(), rotates.into())].into(),
            data: data.to_vec(),
            ..FileSpec::default()
        })
    };
    let current = |node: &TestNode| {
        let file = node.engine.view().state().file_named(config, "page");
        file.expect("the config exists").clone()
    };
    let update = |node: &mut TestNode, spec| {
        let stored = current(node);
        node.request(Request::FileUpdate {
            kind: config,
            file: stored.id.0,
            version: stored.meta.version.index,
            spec,
        })
    };
    let reference = |spec: &mut ServiceSpec, file: &StoredFile| {
        // Use no replicas. Nothing stops tasks in this test, so they would keep the old version in
        // use.
        spec.mode.replicated = Some(ReplicatedService { replicas: Some(0) });
        spec.task_template.container_spec.configs = vec![ConfigReference {
            config_id: file.id.0.clone(),
            config_name: "page".into(),
            ..ConfigReference::default()
        }];
    };
    let stored_now = |node: &TestNode| node.engine.view().state().files(config).count();

    let spec_of_first = spec(b"1", "true");
    node.request(Request::FileCreate {
        kind: config,
        spec: spec_of_first,
    })
    .expect("creation succeeds");
    let first = current(&node);
    node.create("web", |spec| reference(spec, &first));
    node.create("other", |_| {});
    let other = node.service("other").revision;

    let (_, message) = error_of(update(&mut node, spec(b"2", "false")));
    assert!(message.contains("skep.rotate=true"), "{message}");
    update(&mut node, spec(b"1", "true")).expect("the data is unchanged");
    assert_eq!(current(&node).id, first.id);
    update(&mut node, spec(b"2", "true")).expect("it is rotated");
    let second = current(&node);
    assert!(second.id != first.id && second.spec.data == b"2");
    let older = node.engine.view().state().file(&first.id).cloned();
    let older = older.expect("a service references it");
    assert_eq!(older.spec.labels[VERSION_LABEL], "page");
    assert!(older.spec.name.starts_with("page."), "{}", older.spec.name);

    let before = node.service("web").revision;
    node.update("web", |spec| reference(spec, &second)).unwrap();
    assert!(
        node.service("web").revision > before,
        "its tasks are recreated"
    );
    assert_eq!(node.service("other").revision, other);
    node.update("other", |_| {}).unwrap();
    assert_eq!(stored_now(&node), 2, "kept for a rollback");
    // A further update drops the previous spec that refers to the old version.
    node.update("web", |spec| spec.task_template.force_update += 1)
        .unwrap();
    assert_eq!(stored_now(&node), 1, "no service references it");
    assert_eq!(current(&node).id, second.id);
}

#[test]
fn a_registry_login_is_private_to_its_service() {
    let mut node = TestNode::with_swarm();
    let spec = |name: &str| {
        let mut spec = ServiceSpec {
            name: name.into(),
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = "reg:5000/a:1".into();
        Box::new(spec)
    };
    let with_login = |node: &mut TestNode, login: &[u8], request| {
        let login = RegistryLogin(login.to_vec());
        let request = Box::new(request);
        node.request(Request::WithLogin { login, request })
    };
    with_login(&mut node, b"ann", Request::ServiceCreate(spec("web"))).expect("creation succeeds");
    let web = node.service("web").clone();
    let id = FileId::from(web.id.as_str());
    let stored_now = |node: &TestNode| {
        let view = node.engine.view();
        let own = view.node_id().expect("it is a node").clone();
        let file = view.file_for(&own, &id);
        file.map(|file| file.spec.data.clone())
    };
    assert_eq!(stored_now(&node).as_deref(), Some(&b"ann"[..]));
    let secret = FileKind::Secret;
    assert_eq!(node.engine.view().state().files(secret).count(), 0);
    let found = node.engine.view().state().find_file(secret, id.as_str());
    assert!(found.is_err(), "no user finds it");
    let mut thief = spec("thief");
    thief.task_template.container_spec.secrets = vec![SecretReference {
        secret_id: id.0.clone(),
        ..SecretReference::default()
    }];
    error_of(node.request(Request::ServiceCreate(thief)));

    // An update without a login keeps the old one. A new login does not recreate the tasks.
    node.update("web", |_| {}).unwrap();
    assert_eq!(stored_now(&node).as_deref(), Some(&b"ann"[..]));
    let version = node.service("web").meta.version.index;
    let update = Request::ServiceUpdate {
        service: "web".into(),
        version,
        spec: Box::new(node.service("web").spec.clone()),
        rollback: false,
    };
    with_login(&mut node, b"bob", update).expect("it is changed");
    assert_eq!(stored_now(&node).as_deref(), Some(&b"bob"[..]));
    assert_eq!(node.service("web").revision, web.revision);
    let service = "web".into();
    node.request(Request::ServiceRemove { service })
        .expect("the service is removed");
    assert!(node.engine.view().state().file(&id).is_none());
}
