//! Turns YAML text into the events of its first document.
//!
//! Docker and Compose parse with a port of libyaml, and so does skep.

pub(super) mod node;
pub(super) mod print;
pub mod read;
mod scalar;
pub mod stored;

use super::error::{ComposeError, Position};
use libyaml_safer as libyaml;

/// Deepest nesting of lists and mappings. The Compose format itself needs 9.
pub(super) const DEPTH_MAX: usize = 64;
/// The prefix that the tag handle `!!` stands for.
pub(super) const CORE_TAG: &str = "tag:yaml.org,2002:";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EventKind {
    Alias(String),
    Scalar {
        text: String,
        is_plain: bool,
    },
    ListStart,
    MappingStart,
    /// The end of the innermost list or mapping.
    End,
}

#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) kind: EventKind,
    pub(super) position: Position,
    pub(super) anchor: Option<String>,
    /// The resolved tag, such as `!reset` or `tag:yaml.org,2002:str`.
    pub(super) tag: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Document {
    pub(super) events: Vec<Event>,
    /// Where content follows the first document, if any does.
    pub(super) trailing: Option<Position>,
    depth: usize,
}

impl Document {
    fn is_complete(&self) -> bool {
        self.depth == 0 && !self.events.is_empty()
    }

    /// Adds the next event of the stream. Returns whether to go on parsing.
    fn push(&mut self, event: Event) -> Result<bool, ComposeError> {
        if self.is_complete() {
            let is_empty = matches!(&event.kind, EventKind::Scalar { text, .. } if ["", "~"].contains(&&**text));
            self.trailing = (!is_empty).then_some(event.position);
            return Ok(is_empty);
        }
        match event.kind {
            EventKind::ListStart | EventKind::MappingStart if self.depth == DEPTH_MAX => {
                let message = format!("more than {DEPTH_MAX} lists and mappings inside each other");
                return Err(ComposeError::new(event.position, message));
            }
            EventKind::ListStart | EventKind::MappingStart => self.depth += 1,
            EventKind::End => self.depth = self.depth.saturating_sub(1),
            EventKind::Alias(_) | EventKind::Scalar { .. } => {}
        }
        self.events.push(event);
        Ok(true)
    }

    /// Handles a syntax error. Docker does not look beyond the first document.
    fn fail(mut self, syntax_error: ComposeError) -> Result<Self, ComposeError> {
        if !self.is_complete() {
            return Err(syntax_error);
        }
        self.trailing = Some(syntax_error.position);
        Ok(self)
    }
}

pub(super) fn parse(text: &str) -> Result<Document, ComposeError> {
    let text = text.trim_prefix('\u{feff}');
    refuse_tag_before_comma(text)?;
    parse_events(text).map_err(|error| name_tab(text, error))
}

/// The parser's message does not say that the character is a tab, which looks like spaces.
fn name_tab(text: &str, error: ComposeError) -> ComposeError {
    let line = text.lines().nth(error.position.line.saturating_sub(1));
    if line.is_some_and(|it| it.trim_start_matches(' ').starts_with('\t')) {
        ComposeError::new(
            error.position,
            "the line is indented with a tab, which YAML does not allow: use spaces",
        )
    } else {
        error
    }
}

/// libyaml-safer 0.3 panics on a tag that a comma ends, as in `[!!str, a]`, and only its scanner can
/// tell a tag from text such as a password. So it first scans a copy with a `^` before each such
/// comma, which is an error in a tag and nowhere else.
fn refuse_tag_before_comma(text: &str) -> Result<(), ComposeError> {
    let is_in_tag = |character: char| {
        character.is_ascii_alphanumeric() || "_-;/?:@&=+$.%!~*'()".contains(character)
    };
    let ends_with_tag = |before: &str| {
        let word = &before[before.trim_end_matches(is_in_tag).len()..];
        word.contains('!') || before.ends_with('>')
    };
    let mut probe = String::new();
    let mut pieces = text.split(',').peekable();
    while let Some(piece) = pieces.next() {
        probe.push_str(piece);
        if pieces.peek().is_some() {
            probe.push_str(if ends_with_tag(piece) { "^," } else { "," });
        }
    }
    if probe.len() == text.len() {
        return Ok(());
    }
    match scan_error(&probe) {
        Some(error) if error.context() == Some("while scanning a tag") => Err(ComposeError::new(
            error.context_mark().map(to_position).unwrap_or_default(),
            "yaml: a tag needs a space after it: if this is text, put it in quotes",
        )),
        _ => Ok(()),
    }
}

/// Returns the first error of libyaml's scanner.
fn scan_error(text: &str) -> Option<libyaml::Error> {
    // It panics when the input ends inside a block scalar's line.
    let terminated = format!("{text}\n");
    let mut scanner = libyaml::Scanner::new();
    scanner.set_input(terminated.as_bytes());
    scanner.find_map(Result::err)
}

fn to_position(mark: libyaml::Mark) -> Position {
    Position {
        line: mark.line as usize + 1,
        column: mark.column as usize + 1,
    }
}

fn parse_events(text: &str) -> Result<Document, ComposeError> {
    use libyaml::{EventData as Data, ScalarStyle as Style};
    // libyaml-safer 0.3 panics when the input ends inside a block scalar's line.
    let last_line = text.rsplit(['\n', '\r']).next().unwrap_or_default();
    let terminated = format!("{text}{}", if last_line.is_empty() { "" } else { "\n" });
    let mut parser = libyaml::Parser::new();
    parser.set_input(terminated.as_bytes());
    let mut document = Document::default();
    loop {
        let event = match parser.parse() {
            Ok(event) => event,
            Err(error) => {
                // For an unclosed quote or bracket, its start is the useful place.
                let ends = |mark: &libyaml::Mark| mark.index as usize >= text.len();
                let mark = error.problem_mark().filter(|mark| !ends(mark));
                let position = mark
                    .or(error.context_mark())
                    .map(to_position)
                    .unwrap_or_default();
                let context = error.context().map(|context| format!("{context}, "));
                let message = format!("yaml: {}{}", context.unwrap_or_default(), error.problem());
                return document.fail(ComposeError::new(position, message));
            }
        };
        let (kind, anchor, tag) = match event.data {
            Data::StreamEnd => return Ok(document),
            Data::StreamStart { .. } | Data::DocumentStart { .. } | Data::DocumentEnd { .. } => {
                continue;
            }
            Data::Alias { anchor } => (EventKind::Alias(anchor), None, None),
            Data::Scalar {
                anchor,
                tag,
                mut value,
                style,
                ..
            } => {
                let has_added_break = matches!(style, Style::Literal | Style::Folded)
                    && event.end_mark.index as usize > text.len()
                    && !last_line.trim().is_empty();
                if has_added_break && value.ends_with('\n') {
                    value.pop();
                }
                let text = value;
                let is_plain = style == Style::Plain;
                (EventKind::Scalar { text, is_plain }, anchor, tag)
            }
            Data::SequenceStart { anchor, tag, .. } => (EventKind::ListStart, anchor, tag),
            Data::MappingStart { anchor, tag, .. } => (EventKind::MappingStart, anchor, tag),
            Data::SequenceEnd | Data::MappingEnd => (EventKind::End, None, None),
        };
        let position = to_position(event.start_mark);
        if !document.push(Event {
            kind,
            position,
            anchor,
            tag,
        })? {
            return Ok(document);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scalars(text: &str) -> Vec<String> {
        let events = parse(text).expect(text).events.into_iter();
        let texts = events.filter_map(|event| match event.kind {
            EventKind::Scalar { text, .. } => Some(text),
            _ => None,
        });
        texts.collect()
    }

    #[test]
    fn indentation_is_as_lenient_as_in_libyaml() {
        assert_eq!(scalars("a:\n  b: [\n  \"c\"\n  ]"), ["a", "b", "c"]);
        assert_eq!(scalars("a:\n  b: \"\n  c\n  \""), ["a", "b", " c "]);
    }

    #[test]
    fn what_only_yaml_1_2_allows_is_refused() {
        for text in ["a: &x.y b\nc: *x.y", "a: \"\u{1b}[1m\""] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_a_real_tag_before_a_comma_is_refused() {
        for text in ["[!!str, a]", "[!, a]", "[!<a,b>, c]", "a: 1\n---\n[!a, b]"] {
            let error = parse(text).expect_err(text);
            assert!(error.to_string().contains("a tag needs a space"), "{error}");
        }
        assert_eq!(scalars("a: x-!y,z"), ["a", "x-!y,z"]);
        assert_eq!(scalars("['!a','<b>',c !d,e]"), ["!a", "<b>", "c !d", "e"]);
    }

    #[test]
    fn a_block_scalar_may_end_the_file_without_a_line_break() {
        assert_eq!(scalars("a: |\n  b"), ["a", "b"]);
        assert_eq!(scalars("a: |\n  b\n"), ["a", "b\n"]);
        assert_eq!(scalars("a: |\n  b\n# c"), ["a", "b\n"]);
    }

    #[test]
    fn content_after_the_first_document_is_noticed() {
        let trailing = |text: &str| parse(text).unwrap().trailing.map(|position| position.line);
        assert_eq!(trailing("a: 1\n---\n# nothing\n---\n"), None);
        assert_eq!(trailing("a: 1\n---\n---\nb: 2"), Some(4));
        assert!(trailing("a: 1\n---\n\"b").is_some());
    }

    #[test]
    fn no_sequence_of_tokens_panics() {
        let tokens = "a|b: |: |- |\n|\n  | |\t|[|]|{|}|,|\"|'|\\|\\x|>|>-|>2|#|&a |*a|!|!!|!<|%|\
            %TAG ! a|%C3|---|...|? |é|\u{85}|\u{2028}|\u{feff}|\r|:|\0";
        let tokens: Vec<&str> = tokens.split('|').chain(["|"]).collect();
        // A linear congruential generator with Knuth's constants.
        let mut state: u64 = 7;
        let mut below = |bound: usize| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            usize::try_from(state >> 33).unwrap() % bound
        };
        let mut accepted = 0;
        for _ in 0..100_000 {
            let length = below(10);
            let token = |_| tokens[below(tokens.len())];
            let text: String = (0..=length).map(token).collect();
            accepted += usize::from(parse(&text).is_ok());
        }
        assert!(accepted > 10_000, "{accepted}");
    }
}
