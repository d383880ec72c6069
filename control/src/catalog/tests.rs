//! Tests of the template language, the labels and the shipped templates.

use super::*;

const SHIPPED: [&str; 3] = [
    include_str!("../../../docs/examples/haproxy/haproxy.cfg.tmpl"),
    include_str!("../../../docs/examples/nginx/nginx.conf.tmpl"),
    include_str!("../../../docs/examples/caddy/Caddyfile.tmpl"),
];

fn labels(pairs: &[(&str, &str)]) -> Labels {
    let pairs = pairs.iter().map(|(k, v)| (k.to_string(), v.to_string()));
    pairs.collect()
}

fn instance(task: &str, node: &str, host: u8, health: Health) -> Instance {
    Instance {
        task: task.into(),
        address: [10, 0, 0, host].into(),
        health,
        node: node.into(),
        exposed: Vec::new(),
    }
}

fn service(name: &str, pairs: &[(&str, &str)]) -> Service {
    Service {
        name: name.into(),
        labels: labels(pairs),
        exposed: vec![8000, 80],
        instances: vec![instance("t", "n1", 9, Health::Passing)],
        ..Service::default()
    }
}

fn catalog() -> Catalog {
    let node = |id: &str, name: &str, host: u8, pairs| Node {
        id: id.into(),
        name: name.into(),
        address: Some([192, 168, 0, host].into()),
        labels: labels(pairs),
    };
    let web = Service {
        published: vec![8080, 443],
        instances: vec![
            instance("a", "n1", 1, Health::Passing),
            instance("d", "n2", 4, Health::Critical),
            instance("c", "n2", 3, Health::Warning),
            instance("b", "n2", 2, Health::Passing),
        ],
        ..service(
            "web",
            &[("skep.tags", "v2, http"), ("skep.meta.tier", "a.b")],
        )
    };
    Catalog {
        services: vec![
            web,
            service("web.old", &[("skep.port", "81")]),
            service("db", &[]),
        ],
        nodes: vec![
            node("n1", "pi2", 1, &[]),
            node("n2", "pi1", 2, &[("zone", "attic"), ("skep.tags", "ssd")]),
        ],
    }
}

fn render_within(source: &str, catalog: &Catalog, work: Option<usize>) -> Result<String, String> {
    let task = TaskContext {
        node: "n1".into(),
        service_name: "router".into(),
        ..TaskContext::default()
    };
    let env = ["TOKEN=hush".to_owned()];
    let reader = Reader {
        task: &task,
        env: &env,
    };
    let template = CatalogTemplate::parse(source)?;
    match work {
        Some(work) => template.render_within(catalog, reader, work),
        None => template.render(catalog, reader),
    }
}

fn render(source: &str, catalog: &Catalog) -> Result<String, String> {
    render_within(source, catalog, None)
}

#[track_caller]
fn check(cases: &[(&str, &str)]) {
    for (source, expected) in cases {
        assert_eq!(
            render(source, &catalog()).as_deref(),
            Ok(*expected),
            "{source}"
        );
    }
}

#[test]
fn helpers_give_what_consul_template_gives() {
    let lines = include_str!("helpers.txt").lines();
    for line in lines.filter(|line| !line.starts_with('#')) {
        let (source, expected) = line.split_once(" => ").unwrap();
        check(&[(source, &expected.replace("\\n", "\n"))]);
    }
}

/// Nomad disables this function, so it is not in the table.
#[test]
fn execute_template_returns_the_output() {
    let source = r#"{{define "t"}}<{{.}}>{{end}}{{executeTemplate "t" "a" | toUpper}}"#;
    check(&[(source, "<A>")]);
}

#[test]
fn service_filters_by_tag_and_health_and_sorts_by_node() {
    for (query, expected) in [
        (r#""web""#, "ba"),
        (r#""web|any""#, "bcda"),
        (r#""web" "any""#, "bcda"),
        (r#""web|passing,warning""#, "bca"),
        (r#""web" "warning, critical""#, "cd"),
        (r#""v2.web""#, "ba"),
        (r#""ssd.web|any""#, "bcd"),
        (r#""v1.web""#, ""),
        (r#""web.old""#, "t"),
        (r#""none""#, ""),
    ] {
        let source = format!("{{{{range service {query}}}}}{{{{.ID}}}}{{{{end}}}}");
        check(&[(&source, expected)]);
    }
}

#[test]
#[rustfmt::skip]
fn services_and_nodes_have_consul_templates_fields() {
    check(&[
        ("{{range services}}{{.Name}}{{.Tags}} {{end}}", "db[] web[http ssd v2] web.old[] "),
        ("{{range services}}{{(index (service .Name) 0).Port}} {{end}}", "80 8080 81 "),
        (r#"{{range services}}{{if .Tags.Contains "v2"}}{{.Name}}{{end}}{{end}}"#, "web"),
        (r#"{{with index (service "web") 0}}{{.Name}} {{.Address}} {{.Node}} {{.NodeAddress}} {{.Status}}{{end}}"#,
            "web 10.0.0.2 pi1 192.168.0.2 passing"),
        (r#"{{range service "web"}}{{.ServiceMeta.tier}}/{{.NodeMeta.zone}} {{end}}"#, "a.b/attic a.b/ "),
        (r#"{{range $t, $all := service "web" | byTag}}{{$t}}{{len $all}} {{end}}"#, "http2 ssd1 v22 "),
        (r#"{{range (services | byTag).http}}{{.Name}}{{end}}{{range index (services | byTag) "x"}}!{{end}}"#, "web"),
        (r#"{{range $k, $_ := service "web" | byMeta "tier,x,n|int"}}{{$k}}{{end}}"#, "a_b__no_x__00000"),
        ("{{range nodes}}{{.Node}}={{.Address}}{{.Meta.zone}} {{end}}", "pi1=192.168.0.2attic pi2=192.168.0.1 "),
        ("{{with node}}{{.Node.Node}}{{range .Services}} {{.Service}}{{end}}{{end}}", "pi2 db web web.old"),
        (r#"{{(node "pi1").Node.ID}} {{if (node "x").Node}}!{{end}}{{node.Node.ID}}"#, "n2 n1"),
        (r#"{{.Service.Name}} {{env "TOKEN"}} {{mustEnv "TOKEN"}}"#, "router hush hush"),
    ]);
}

#[test]
#[rustfmt::skip]
fn the_tree_is_laid_out_as_registrators() {
    check(&[
        (r#"{{range ls "/services/web/"}}{{.Key}}={{.Value}} {{end}}"#, "a=10.0.0.1:8080 b=10.0.0.2:8080 "),
        (r#"{{len (ls "services")}} {{len (tree "services/we")}} {{len (tree "x/web")}} {{len (tree "/")}}"#, "0 0 0 4"),
        (r#"{{range tree "services"}}{{.Key}} {{end}}"#, "db/t web.old/t web/a web/b "),
        (r#"{{range $s, $all := tree "services" | byKey}}{{$s}}:{{range $all}}{{.Key}}{{end}} {{end}}"#, "db:t web:ab web.old:t "),
        (r#"{{(tree "services" | explode).web.b}} {{key "services/db/t"}}"#, "10.0.0.2:8080 10.0.0.9:80"),
        (r#"{{keyExists "services/web/a"}} {{keyExists "services/web/d"}} {{keyOrDefault "a/b" "5"}}"#, "true false 5"),
    ]);
}

#[test]
#[rustfmt::skip]
fn errors_name_the_line_and_keep_the_environment_to_themselves() {
    for (source, expected) in [
        (r#"{{secret "a"}}"#, r#"function "secret" not defined"#),
        (r#"{{key "a/b"}}"#, "does not exist"),
        (r#"{{safeLs "services/x"}}"#, "no key has that prefix"),
        (r#"{{service "web@dc1"}}"#, "no @datacenter"),
        (r#"{{service "web|up"}}"#, "invalid filter"),
        (r#"{{range service "web"}}{{.Adress}}{{end}}"#, "no field Adress"),
        (r#"{{env "TOKEN" | parseInt}}"#, "invalid syntax"),
        (r#"{{regexMatch (print (env "TOKEN") "(") ""}}"#, "unclosed group"),
        (r#"{{join (split "," "a") ","}}"#, "wrong type"),
        ("{{toLower}}", "want 1 got 0"),
        ("{{1 | divide 0}}", "divide by zero"),
    ] {
        let error = render(&format!("\n{source}"), &catalog()).unwrap_err();
        assert!(error.starts_with("line 2:") && error.contains(expected), "{error}");
        assert!(!error.contains("hush"), "{error}");
    }
}

#[test]
fn routes_are_sorted_most_specific_first_and_have_one_owner() {
    let mut portless = service("c", &[("skep.route", "c.lan")]);
    portless.exposed.clear();
    let services = vec![
        service(
            "b",
            &[("skep.route", "Shop.lan/api/:81, /, shop.lan/api/v1.0")],
        ),
        service("a", &[("skep.route", "*.lan,shop.lan,/x:82,shop.lan/api")]),
        portless,
    ];
    let source = "{{range routes}}{{.Host}}{{.Path}}>{{.Service}}{{range .Instances}}:{{.Port}}{{end}} {{end}}";
    let expected = "c.lan>c shop.lan/api/v1.0>b:80 shop.lan/api>a:80 shop.lan>a:80 \
                    *.lan>a:80 /x>a:82 >b:80 ";
    let rendered = render(
        source,
        &Catalog {
            services,
            nodes: Vec::new(),
        },
    );
    assert_eq!(rendered.as_deref(), Ok(expected));
}

#[test]
fn a_tasks_own_image_gives_its_port_last() {
    let mut catalog = catalog();
    for service in &mut catalog.services {
        service.instances[0].exposed = vec![9001, 9000];
    }
    let source = "{{range services}}{{range service .Name}}{{.Port}} {{end}}{{end}}";
    assert_eq!(
        render(source, &catalog).as_deref(),
        Ok("9000 8080 8080 81 ")
    );
}

#[test]
#[rustfmt::skip]
fn published_templates_get_ports_keys_and_nomads_names() {
    let mut catalog = catalog();
    let keys = [("skep.meta.lb/max", "9"), ("skep.meta.services/db/t", "forged")];
    catalog.services.push(Service { exposed: Vec::new(), ..service("router", &keys) });
    for (source, expected) in [
        ("{{range services}}{{range service .Name}}{{.Port}} {{end}}{{end}}", "80 8080 8080 81 "),
        ("{{range nomadServices}}{{range nomadService .Name}}{{.Port}} {{end}}{{end}}", "80 8080 8080 81 "),
        (r#"{{range services "any"}}{{range service .Name}}{{.Port}} {{end}}{{end}}"#, "80 0 8080 8080 81 "),
        ("{{range services}}{{.Name}} {{end}}", "db router web web.old "),
        (r#"{{range service "router"}}{{.Endpoint}}{{end}}"#, "10.0.0.9:0"),
        (r#"{{key "/lb/max"}} {{range ls "lb"}}{{.Key}}={{.Value}}{{end}}"#, "9 max=9"),
        // Another service's metadata is no key.
        (r#"{{keyExists "tier"}} {{key "services/db/t"}}"#, "false 10.0.0.9:80"),
    ] {
        assert_eq!(render(source, &catalog).as_deref(), Ok(expected), "{source}");
    }
}

#[test]
fn bad_labels_are_refused() {
    let long = "a".repeat(254);
    let routes = [
        ":80",
        "a:0",
        "a:65536",
        "a:+1",
        "a:",
        "a:80/b",
        "http://a",
        "a..b",
        "a.",
        "*",
        "a.*",
        "*.",
        "a//b",
        "//",
        "a/../b",
        "a/%2f",
        "é.lan",
        "a b",
        &long,
        &"a,".repeat(17),
    ];
    let others = [
        ("skep.port", "http"),
        ("skep.tags", "a\nb"),
        ("skep.meta.a", "\r"),
    ];
    for (name, value) in routes
        .map(|it| ("skep.route", it))
        .into_iter()
        .chain(others)
    {
        let error = check_labels(&labels(&[(name, value)])).unwrap_err();
        assert!(error.contains(name), "{error}");
    }
    let large = labels(&[
        ("skep.meta.a", &long.repeat(20)),
        ("skep.port", "1"),
        ("b", "\n"),
    ]);
    assert!(check_labels(&large).is_err());
    assert_eq!(used_labels(&large), labels(&[("skep.port", "1")]));
    assert_eq!(
        check_labels(&labels(&[("skep.route", "a/b:1, /"), ("b", "\n")])),
        Ok(())
    );
}

#[test]
fn no_label_or_name_adds_a_directive_to_a_shipped_template() {
    let mut clean = catalog();
    clean
        .services
        .push(service("shop", &[("skep.route", "shop.lan/api")]));
    for mark in "\n\r\t {}\"';$#\\`%()[]<|\0\u{2028}".chars() {
        let text = format!("x{mark}evil");
        let routes = format!("{text},a/{text},a:1{text},*.{text}");
        let mut hostile = clean.clone();
        let pairs = [
            ("skep.route", &routes),
            ("skep.port", &text),
            ("skep.tags", &text),
        ];
        let pairs = pairs.map(|(name, value)| (name, value.as_str()));
        hostile.services.push(service("bad", &pairs));
        hostile
            .services
            .push(service(&text, &[("skep.route", "named.lan")]));
        let shop = &mut hostile.services[3];
        shop.labels.insert("skep.meta.a".into(), text.clone());
        shop.instances
            .push(instance(&text, "n1", 7, Health::Passing));
        shop.instances.push(shop.instances[0].clone());
        hostile.nodes[0].name.clone_from(&text);
        hostile.nodes[0].labels = labels(&pairs);
        for source in SHIPPED {
            let rendered = render(source, &hostile).unwrap();
            assert!(rendered.contains("10.0.0.9:80"), "{rendered}");
            assert_eq!(Ok(rendered), render(source, &clean), "{mark:?}");
        }
        assert_eq!(
            render("{{node.Node.Node}}", &hostile).as_deref(),
            Ok("x_evil")
        );
    }
}

#[test]
#[rustfmt::skip]
fn runaway_templates_reach_a_limit() {
    let large = r#"{{$x := "a" | indent 100000}}"#;
    for (source, limit) in [
        ("{{range loop 9000000000000}}{{end}}", "template work"),
        ("{{range loop 9000}}{{range loop 9000}}{{end}}{{end}}", "template work"),
        (r#"{{range 9000}}{{range 9000}}{{$_ := service "x.web"}}{{end}}{{end}}"#, "template work"),
        (r#"{{indent 9000000000000 "a"}}"#, "template work"),
        (r#"{{replaceAll "" $x $x}}"#, "template work"),
        (r#"{{regexReplaceAll "" $x $x}}"#, "template work"),
        (r#"{{regexMatch "(.{1,30}){30}b" $x}}"#, "template"),
        (r#"{{print "b" $x | split "" | join $x}}"#, "template work"),
        (r#"{{range 9000}}{{regexMatch (print "a{99}" .) ""}}{{end}}"#, "template work"),
        (r#"{{regexMatch "(a{999}){999}" ""}}"#, "template pattern"),
        ("{{range 99}}{{$x}}{{end}}", "template output"),
        (r#"{{define "a"}}{{executeTemplate "a"}}{{end}}{{template "a"}}"#, "template depth"),
        (r#"{{range 999}}{{scratch.MapSet "a" "b" (scratch.Get "a")}}{{end}}"#, "32 levels"),
    ] {
        let error = render(&format!("{large}{source}"), &catalog()).unwrap_err();
        assert!(error.contains(limit), "{source}: {error}");
    }
}

#[test]
fn work_grows_with_the_size_of_the_catalogue() {
    let usual = [
        r#"{{range services}}{{$all := service .Name}}{{if gt (len $all) 0}}backend {{.Name}}
           {{range $all}}server {{.Node | regexReplaceAll "[^a-z0-9]" "_"}} {{.Address}}:{{.Port}}
           {{end}}{{end}}{{end}}"#,
        r#"{{$all := tree "services" | byKey}}{{range services}}{{range index $all .Name}}
           {{.Value}}{{end}}{{end}}"#,
    ];
    for count in [100, 1000] {
        let mut catalog = catalog();
        catalog.services = (0..count)
            .map(|number| {
                let route = format!("s{number}.lan/api");
                let pairs = [("skep.route", route.as_str()), ("skep.tags", "a,b")];
                let task =
                    |slot| instance(&format!("{number:020}{slot:05}"), "n2", 1, Health::Passing);
                Service {
                    instances: (0..5).map(task).collect(),
                    ..service(&format!("stack_service{number}"), &pairs)
                }
            })
            .collect::<Vec<_>>();
        for source in SHIPPED.iter().chain(&usual) {
            let rendered = render_within(source, &catalog, Some(count * (24 << 10)));
            let rendered = rendered.unwrap_or_else(|error| panic!("{source}: {error}"));
            assert_eq!(rendered.matches("10.0.0.1:80").count(), count * 5);
        }
    }
}

#[test]
fn each_task_is_asked_at_the_port_of_its_own_spec() {
    let template = "{{range routes}}{{.Host}}{{range .Instances}} {{.Port}}{{end}}{{end}}";
    for (old, new, expected) in [
        ("a.lan:81", "a.lan:90", "a.lan 81 90"),
        ("b.lan:70,a.lan:81", "a.lan:90", "a.lan 81 90"),
        ("b.lan:81", "a.lan:90", "a.lan 81 90"),
        ("a.lan", "a.lan:90", "a.lan 80 90"),
    ] {
        let earlier = Service {
            instances: vec![instance("old", "n1", 1, Health::Passing)],
            ..service("web", &[("skep.route", old)])
        };
        let catalog = Catalog {
            services: vec![service("web", &[("skep.route", new)]), earlier],
            ..catalog()
        };
        assert_eq!(render_within(template, &catalog, None).unwrap(), expected);
    }
}
