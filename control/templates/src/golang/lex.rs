//! Splits template text into tokens.

use crate::json::Value;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    Text(String),
    Open,
    Close,
    /// `.` alone.
    Dot,
    /// `.Name`. `after_space` is true if whitespace precedes it.
    Field {
        name: String,
        after_space: bool,
    },
    Variable(String),
    Identifier(String),
    Literal(Value),
    Pipe,
    Comma,
    Declare,
    Assign,
    ParenOpen,
    ParenClose,
}

/// A token with its 1-based line and 0-based byte column.
#[derive(Clone, Debug)]
pub(super) struct PositionedToken {
    pub(super) token: Token,
    pub(super) line: usize,
    pub(super) column: usize,
}

struct Lexer<'s> {
    source: &'s str,
    offset: usize,
    out: Vec<PositionedToken>,
    /// The offset up to which lines are counted. `line` and `line_start` describe the line at that
    /// offset.
    counted: usize,
    line: usize,
    line_start: usize,
}

pub(super) fn lex(source: &str) -> Result<Vec<PositionedToken>, String> {
    let mut lexer = Lexer {
        source,
        offset: 0,
        out: Vec::new(),
        counted: 0,
        line: 1,
        line_start: 0,
    };
    lexer.text()?;
    Ok(lexer.out)
}

impl<'s> Lexer<'s> {
    fn rest(&self) -> &'s str {
        self.source.get(self.offset..).unwrap_or("")
    }

    fn push(&mut self, token: Token, at: usize) {
        self.count_to(at);
        self.out.push(PositionedToken {
            token,
            line: self.line,
            column: at - self.line_start,
        });
    }

    /// Advances the line count to offset `offset`, which must not precede an earlier one.
    fn count_to(&mut self, at: usize) {
        let passed = self.source.as_bytes().get(self.counted..at);
        for (offset, byte) in passed.unwrap_or_default().iter().enumerate() {
            if *byte == b'\n' {
                self.line += 1;
                self.line_start = self.counted + offset + 1;
            }
        }
        self.counted = at;
    }

    fn fail<T>(&self, message: &str) -> Result<T, String> {
        let passed = self.source.as_bytes().get(self.counted..self.offset);
        let breaks = passed.unwrap_or_default().iter().filter(|b| **b == b'\n');
        let line = self.line + breaks.count();
        Err(format!("template: :{line}: {message}"))
    }

    /// Lexes text and actions up to the end of the input.
    fn text(&mut self) -> Result<(), String> {
        let mut trim_next = false;
        loop {
            let rest = self.rest();
            let end = rest.find("{{").unwrap_or(rest.len());
            let mut text = &rest[..end];
            if trim_next {
                text = text.trim_start();
            }
            let trims = rest[end..]
                .strip_prefix("{{-")
                .is_some_and(|r| r.starts_with(char::is_whitespace));
            if trims {
                text = text.trim_end();
            }
            if !text.is_empty() {
                let at = self.offset;
                self.push(Token::Text(text.to_owned()), at);
            }
            self.offset += end;
            if self.rest().is_empty() {
                return Ok(());
            }
            let at = self.offset;
            self.offset += if trims { 3 } else { 2 };
            if self.rest().trim_start().starts_with("/*") {
                trim_next = self.comment()?;
                continue;
            }
            self.push(Token::Open, at);
            trim_next = self.action()?;
        }
    }

    fn comment(&mut self) -> Result<bool, String> {
        let Some(end) = self.rest().find("*/") else {
            return self.fail("unclosed comment");
        };
        self.offset += end + 2;
        let tail = self.rest().trim_start();
        let skipped = self.rest().len() - tail.len();
        let (length, trims) = match () {
            () if tail.starts_with("-}}") => (3, true),
            () if tail.starts_with("}}") => (2, false),
            () => return self.fail("comment ends before closing delimiter"),
        };
        self.offset += skipped + length;
        Ok(trims)
    }

    /// Lexes an action up to its closing braces. Returns true if they trim the following
    /// whitespace.
    fn action(&mut self) -> Result<bool, String> {
        let mut after_space = true;
        loop {
            let at = self.offset;
            let rest = self.rest();
            if rest.starts_with("}}") {
                self.push(Token::Close, at);
                self.offset += 2;
                return Ok(false);
            }
            let Some(first) = rest.chars().next() else {
                return self.fail("unclosed action");
            };
            if first.is_whitespace() {
                let tail = rest.trim_start();
                self.offset += rest.len() - tail.len();
                if tail.starts_with("-}}") {
                    self.offset += 3;
                    self.push(Token::Close, at);
                    return Ok(true);
                }
                after_space = true;
                continue;
            }
            let (token, length) = self.token(first, rest, after_space)?;
            if matches!(token, Token::Field { .. })
                && let Some(bad @ ('-' | '/')) = rest[length..].chars().next()
            {
                let code = u32::from(bad);
                return self.fail(&format!(
                    "bad character U+{code:04X} {bad:?}: a key that has it is read by \
                     {{{{index MAP \"KEY\"}}}}"
                ));
            }
            self.push(token, at);
            self.offset += length;
            after_space = false;
        }
    }

    fn token(&self, first: char, rest: &str, after_space: bool) -> Result<(Token, usize), String> {
        let word = |text: &str| {
            text.find(|c: char| !c.is_alphanumeric() && c != '_')
                .unwrap_or(text.len())
        };
        let numeric = |c: char| c.is_ascii_digit();
        Ok(match first {
            '|' => (Token::Pipe, 1),
            ',' => (Token::Comma, 1),
            '(' => (Token::ParenOpen, 1),
            ')' => (Token::ParenClose, 1),
            ':' if rest.starts_with(":=") => (Token::Declare, 2),
            '=' => (Token::Assign, 1),
            '$' => {
                let length = word(&rest[1..]);
                (Token::Variable(rest[1..=length].to_owned()), length + 1)
            }
            '.' if !rest[1..].starts_with(numeric) => match word(&rest[1..]) {
                0 => (Token::Dot, 1),
                length => (
                    Token::Field {
                        name: rest[1..=length].to_owned(),
                        after_space,
                    },
                    length + 1,
                ),
            },
            '"' => self.quoted(rest)?,
            '`' => match rest[1..].find('`') {
                Some(end) => (Token::Literal(rest[1..=end].into()), end + 2),
                None => return self.fail("unterminated raw quoted string"),
            },
            c if c.is_ascii_digit() || c == '-' || c == '+' || c == '.' => self.number(rest)?,
            c if c.is_alphabetic() || c == '_' => {
                let length = word(rest);
                let token = match &rest[..length] {
                    "true" => Token::Literal(true.into()),
                    "false" => Token::Literal(false.into()),
                    "nil" => Token::Literal(Value::Null),
                    other => Token::Identifier(other.to_owned()),
                };
                (token, length)
            }
            c => return self.fail(&format!("unexpected {c:?} in command")),
        })
    }

    fn number(&self, rest: &str) -> Result<(Token, usize), String> {
        let length = rest
            .char_indices()
            .find(|(i, c)| {
                !(c.is_ascii_alphanumeric() || *c == '.' || *i == 0 && (*c == '-' || *c == '+'))
            })
            .map_or(rest.len(), |(i, _)| i);
        let text = &rest[..length];
        if let Ok(n) = text.parse::<i64>() {
            return Ok((Token::Literal(n.into()), length));
        }
        match text.parse::<f64>() {
            Ok(f) => Ok((Token::Literal(Value::Float(f)), length)),
            Err(_) => self.fail(&format!("bad number syntax: {text:?}")),
        }
    }

    fn quoted(&self, rest: &str) -> Result<(Token, usize), String> {
        let mut text: Vec<u8> = Vec::new();
        let mut at = 1;
        while let Some(first) = rest[at..].chars().next().filter(|c| *c != '\n') {
            let length = first.len_utf8();
            match first {
                '"' => {
                    // Numeric byte escapes may produce invalid UTF-8.
                    let text = String::from_utf8_lossy(&text).into_owned();
                    return Ok((Token::Literal(text.into()), at + length));
                }
                '\\' => match decode_escape(&rest[at + length..]) {
                    Some((decoded, consumed)) => {
                        text.extend(decoded);
                        at += consumed;
                    }
                    None => return self.fail("invalid syntax"),
                },
                _ => text.extend_from_slice(&rest.as_bytes()[at..at + length]),
            }
            at += length;
        }
        self.fail("unterminated quoted string")
    }
}

/// Decodes the escape sequence after a backslash. Returns its bytes and the number of characters
/// consumed.
fn decode_escape(input: &str) -> Option<(Vec<u8>, usize)> {
    const SIMPLE_ESCAPES: &[(char, u8)] = &[
        ('a', 7),
        ('b', 8),
        ('t', b'\t'),
        ('n', b'\n'),
        ('v', 11),
        ('f', 12),
        ('r', b'\r'),
        ('"', b'"'),
        ('\\', b'\\'),
    ];
    let first = input.chars().next()?;
    let (from, length, radix) = match first {
        '0'..='7' => (0, 3, 8),
        'x' => (1, 2, 16),
        'u' => (1, 4, 16),
        'U' => (1, 8, 16),
        _ => {
            let (_, byte) = SIMPLE_ESCAPES.iter().find(|(letter, _)| *letter == first)?;
            return Some((vec![*byte], 1));
        }
    };
    let digits = input.get(from..from + length)?;
    if !digits.chars().all(|digit| digit.is_digit(radix)) {
        return None;
    }
    let code = u32::from_str_radix(digits, radix).ok()?;
    let decoded = match first {
        'u' | 'U' => char::from_u32(code)?.to_string().into_bytes(),
        _ => vec![u8::try_from(code).ok()?],
    };
    Some((decoded, from + length))
}
