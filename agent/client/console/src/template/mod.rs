//! `--format` templates: Go templates with the functions that Docker adds. Error messages match
//! Go's.

mod functions;
mod scope;

use skep_templates::golang;
use skep_templates::json::Value;

pub use scope::Scope;

/// A parsed template.
#[derive(Debug)]
pub struct Template {
    parsed: golang::Template,
}

impl Template {
    /// Parses a template. Error messages match those of Go's parser.
    pub fn parse(source: &str) -> Result<Self, String> {
        golang::Template::parse(source, golang::Docker::FUNCTIONS).map(|parsed| Self { parsed })
    }

    /// Renders the template for `data`.
    pub fn execute(&self, data: &Value, scope: Scope) -> Result<String, String> {
        let rendered = self.parsed.execute(data, &scope);
        rendered.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(template: &str, json: &str) -> Result<String, String> {
        let data = Value::parse(json.as_bytes()).unwrap();
        Template::parse(template)?.execute(&data, Scope::document())
    }

    #[test]
    fn renders_fields_and_text() {
        assert_eq!(render("a {{.A.B}} b", r#"{"A":{"B":1}}"#).unwrap(), "a 1 b");
        assert_eq!(
            render("{{.}}", r#"{"b":[1,"x"],"a":true}"#).unwrap(),
            "map[a:true b:[1 x]]"
        );
        assert_eq!(
            render("{{json .}}", r#"{"b":[1,"<x>"],"a":null}"#).unwrap(),
            r#"{"b":[1,"<x>"],"a":null}"#
        );
        assert_eq!(
            render("{{ (index .L 1).N }}", r#"{"L":[{"N":1},{"N":2}]}"#).unwrap(),
            "2"
        );
        assert_eq!(
            render(r#"{{index .M "a" "b"}}"#, r#"{"M":{"a":{"b":"c"}}}"#).unwrap(),
            "c"
        );
    }

    #[test]
    fn control() {
        assert_eq!(
            render(
                "{{if .A}}x{{else if .B}}y{{else}}z{{end}}",
                r#"{"A":0,"B":"b"}"#
            )
            .unwrap(),
            "y"
        );
        assert_eq!(
            render("{{range .L}}<{{.}}>{{else}}none{{end}}", r#"{"L":[1,2]}"#).unwrap(),
            "<1><2>"
        );
        assert_eq!(
            render("{{range .L}}<{{.}}>{{else}}none{{end}}", r#"{"L":[]}"#).unwrap(),
            "none"
        );
        assert_eq!(
            render(
                "{{range $k, $v := .M}}{{$k}}={{$v}},{{end}}",
                r#"{"M":{"b":2,"a":1}}"#
            )
            .unwrap(),
            "a=1,b=2,"
        );
        assert_eq!(
            render("{{with .A}}{{.B}}{{$.C}}{{end}}", r#"{"A":{"B":1},"C":2}"#).unwrap(),
            "12"
        );
        assert_eq!(
            render(
                "{{$x := 1}}{{range .L}}{{$x = .}}{{end}}{{$x}}",
                r#"{"L":[5,6]}"#
            )
            .unwrap(),
            "6"
        );
        assert_eq!(
            render(
                "{{range .L}}{{if eq . 2}}{{break}}{{end}}{{.}}{{end}}",
                r#"{"L":[1,2,3]}"#
            )
            .unwrap(),
            "1"
        );
    }

    #[test]
    fn trimming_and_comments() {
        assert_eq!(render("a {{- /* no */ -}} b", "{}").unwrap(), "ab");
        assert_eq!(render("a\n{{- 1}}\n{{2 -}}\n b", "{}").unwrap(), "a1\n2b");
    }

    #[test]
    fn functions() {
        let json = r#"{"S":"hello","L":["a","b"],"N":3,"E":""}"#;
        let t = |template| render(template, json).unwrap();
        assert_eq!(
            t(r#"{{upper .S}} {{.S | title}} {{join .L ","}} {{len .L}}"#),
            "HELLO Hello a,b 2"
        );
        assert_eq!(
            t(r#"{{(index (split .S "l") 0)}} {{truncate .S 2}} {{pad .S 1 2}}|{{pad .E 1 2}}|"#),
            "he he  hello  ||"
        );
        assert_eq!(
            t(r#"{{printf "%-7s|%5d|%q|%v|%05.1f" .S .N .S .L 2.25}}"#),
            "hello  |    3|\"hello\"|[a b]|002.2"
        );
        assert_eq!(
            t(r#"{{if and (eq .N 3) (ne .S "x") (lt .N 4) (not .E)}}y{{end}}"#),
            "y"
        );
        assert_eq!(
            t(r#"{{or .E "d"}} {{and .S .N}} {{println .S}}"#),
            "d 3 hello\n"
        );
        assert_eq!(
            t(r#"{{print 1 2 .S "x" 3}} {{slice .S 1 3}}"#),
            "1 2hellox3 el"
        );
    }

    #[test]
    fn omitted_fields_render_as_their_zero_value() {
        let json = r#"{"Config":{"Image":"x"}}"#;
        let t = |template| render(template, json).unwrap();
        assert_eq!(
            t("[{{.Config.MacAddress}}] {{.Slot}} {{.TTY}} {{.StopTimeout}}"),
            "[] 0 false <nil>"
        );
        assert_eq!(
            t("{{.Mounts}} {{.Tmpfs}} {{json .Gateway}}"),
            r#"[] map[] """#
        );
    }

    #[test]
    fn error_messages_match_go() {
        let error_of = |template| render(template, r#"{"A":{"B":1}}"#).unwrap_err();
        assert_eq!(
            error_of("{{.Foo}}"),
            r#"template: :1:2: executing "" at <.Foo>: map has no entry for key "Foo""#
        );
        assert_eq!(
            error_of("{{foo .A}}"),
            r#"template: :1: function "foo" not defined"#
        );
        assert_eq!(error_of("{{.A"), "template: :1: unclosed action");
        assert_eq!(error_of("{{if .A}}"), "template: :1: unexpected EOF");
        assert_eq!(error_of("{{end}}"), "template: :1: unexpected {{end}}");
        assert_eq!(error_of("{{}}"), "template: :1: missing value for command");
    }
}
