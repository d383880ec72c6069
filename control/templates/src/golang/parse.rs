//! Parses template tokens into a syntax tree.

use super::functions;
use super::lex::{PositionedToken, Token};
use super::tree::{Node, Pipe, Term, TermKind, Tree};
use crate::json::Value;
use std::collections::BTreeMap;

/// Maximum nesting of parentheses and blocks. Templates are untrusted, and each level uses stack.
pub(super) const DEPTH_MAX: usize = 100;

pub(super) struct Parser<'a> {
    tokens: Vec<PositionedToken>,
    /// Function names allowed in addition to Go's built-ins.
    functions: &'a [&'a str],
    position: usize,
    line: usize,
    depth: usize,
    /// Number of open `range` blocks.
    ranges: usize,
    defined: BTreeMap<String, Vec<Node>>,
    /// The name and line of each `{{template}}`.
    included: Vec<(String, usize)>,
}

/// What ended a block.
#[derive(PartialEq)]
enum BlockEnd {
    End,
    Else,
    /// `{{else if …}}` or `{{else with …}}`. The keyword after `else` is the next token.
    ElseChained,
    Eof,
}

impl<'a> Parser<'a> {
    pub(super) fn new(tokens: Vec<PositionedToken>, functions: &'a [&'a str]) -> Self {
        Self {
            tokens,
            functions,
            position: 0,
            line: 1,
            depth: 0,
            ranges: 0,
            defined: BTreeMap::new(),
            included: Vec::new(),
        }
    }

    pub(super) fn template(mut self) -> Result<Tree, String> {
        let (body, ending) = self.block()?;
        match ending {
            BlockEnd::Eof => {}
            BlockEnd::End => return self.fail("unexpected {{end}}"),
            _ => return self.fail("unexpected {{else}}"),
        }
        for (name, line) in &self.included {
            if !self.defined.contains_key(name) {
                self.line = *line;
                return self.fail(&format!("template {name:?} not defined"));
            }
        }
        let defined = self.defined;
        Ok(Tree { body, defined })
    }

    fn fail<T>(&self, message: &str) -> Result<T, String> {
        Err(format!("template: :{}: {message}", self.line))
    }

    fn peek(&self) -> Option<&Token> {
        self.tokens.get(self.position).map(|p| &p.token)
    }

    fn next_token(&mut self) -> Option<PositionedToken> {
        let positioned = self.tokens.get(self.position).cloned();
        if let Some(positioned) = &positioned {
            self.line = positioned.line;
            self.position += 1;
        }
        positioned
    }

    fn descend(&mut self) -> Result<(), String> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            self.fail("max expression depth exceeded")
        } else {
            Ok(())
        }
    }

    fn block(&mut self) -> Result<(Vec<Node>, BlockEnd), String> {
        self.descend()?;
        let mut nodes = Vec::new();
        loop {
            let Some(positioned) = self.next_token() else {
                self.depth -= 1;
                return Ok((nodes, BlockEnd::Eof));
            };
            if let Token::Text(text) = positioned.token {
                nodes.push(Node::Text(text));
                continue;
            }
            let keyword = match self.peek() {
                Some(Token::Identifier(word)) => word.clone(),
                _ => String::new(),
            };
            let ending = match keyword.as_str() {
                "end" => BlockEnd::End,
                "else" => BlockEnd::Else,
                "define" if self.depth == 1 => {
                    let name = self.template_name()?;
                    self.close()?;
                    self.define(name)?;
                    continue;
                }
                _ => {
                    nodes.push(self.action(&keyword)?);
                    continue;
                }
            };
            self.next_token();
            self.depth -= 1;
            if ending == BlockEnd::Else
                && matches!(self.peek(), Some(Token::Identifier(w)) if w == "if" || w == "with")
            {
                return Ok((nodes, BlockEnd::ElseChained));
            }
            self.close()?;
            return Ok((nodes, ending));
        }
    }

    fn close(&mut self) -> Result<(), String> {
        match self.next_token().map(|p| p.token) {
            Some(Token::Close) => Ok(()),
            _ => self.fail("unexpected operand in command"),
        }
    }

    fn action(&mut self, keyword: &str) -> Result<Node, String> {
        match keyword {
            "if" | "with" | "range" => {
                self.next_token();
                self.control(keyword)
            }
            "break" | "continue" => {
                self.next_token();
                self.close()?;
                if self.ranges == 0 {
                    return self.fail(&format!("{{{{{keyword}}}}} outside {{{{range}}}}"));
                }
                Ok(if keyword == "break" {
                    Node::Break
                } else {
                    Node::Continue
                })
            }
            "template" | "block" => {
                let name = self.template_name()?;
                self.included.push((name.clone(), self.line));
                let data = match self.peek() {
                    Some(Token::Close) => None,
                    _ => Some(self.pipe(keyword)?),
                };
                self.close()?;
                if keyword == "block" {
                    self.define(name.clone())?;
                }
                Ok(Node::Include { name, data })
            }
            "define" => self.fail("unexpected {{define}}"),
            _ => {
                let pipe = self.pipe("command")?;
                self.close()?;
                Ok(Node::Action(pipe))
            }
        }
    }

    /// Skips a keyword, and returns the quoted name after it.
    fn template_name(&mut self) -> Result<String, String> {
        self.next_token();
        match self.next_token().map(|p| p.token) {
            Some(Token::Literal(Value::String(name))) => Ok(name),
            _ => self.fail("missing quoted name in template clause"),
        }
    }

    /// Parses the body of a named template, up to its `{{end}}`.
    fn define(&mut self, name: String) -> Result<(), String> {
        let ranges = std::mem::take(&mut self.ranges);
        let (body, ending) = self.block()?;
        self.ranges = ranges;
        match ending {
            BlockEnd::End if self.defined.contains_key(&name) => {
                self.fail(&format!("multiple definition of template {name:?}"))
            }
            BlockEnd::End => {
                self.defined.insert(name, body);
                Ok(())
            }
            BlockEnd::Eof => self.fail("unexpected EOF"),
            _ => self.fail("unexpected {{else}}"),
        }
    }

    fn control(&mut self, keyword: &str) -> Result<Node, String> {
        let pipe = self.pipe(keyword)?;
        self.close()?;
        let opened = usize::from(keyword == "range");
        self.ranges += opened;
        let (body, ending) = self.block()?;
        self.ranges -= opened;
        let otherwise = match ending {
            BlockEnd::End => Vec::new(),
            BlockEnd::Eof => return self.fail("unexpected EOF"),
            BlockEnd::Else => match self.block()? {
                (nodes, BlockEnd::End) => nodes,
                (_, BlockEnd::Eof) => return self.fail("unexpected EOF"),
                _ => return self.fail("expected end; found {{else}}"),
            },
            BlockEnd::ElseChained => {
                let chained = match self.next_token().map(|p| p.token) {
                    Some(Token::Identifier(word)) => word,
                    _ => return self.fail("unexpected {{else}}"),
                };
                self.descend()?;
                let chained = self.control(&chained)?;
                self.depth -= 1;
                vec![chained]
            }
        };
        Ok(match keyword {
            "if" => Node::If {
                test: pipe,
                then: body,
                otherwise,
            },
            "with" => Node::With {
                value: pipe,
                then: body,
                otherwise,
            },
            _ => Node::Range {
                over: pipe,
                body,
                otherwise,
            },
        })
    }

    /// Parses a pipeline without consuming its closing token.
    fn pipe(&mut self, context: &str) -> Result<Pipe, String> {
        self.descend()?;
        let (variables, assigns) = self.declaration();
        let mut commands = Vec::new();
        let mut command = Vec::new();
        loop {
            match self.peek() {
                None => return self.fail("unclosed action"),
                Some(Token::Close | Token::ParenClose) => {
                    if command.is_empty() {
                        return self.fail(&format!("missing value for {context}"));
                    }
                    commands.push(command);
                    self.depth -= 1;
                    return Ok(Pipe {
                        variables,
                        assigns,
                        commands,
                    });
                }
                Some(Token::Pipe) => {
                    self.next_token();
                    if command.is_empty() {
                        return self.fail(&format!("missing value for {context}"));
                    }
                    commands.push(std::mem::take(&mut command));
                }
                Some(_) => command.push(self.term()?),
            }
        }
    }

    /// Parses `$x :=`, `$k, $v :=` or `$x =` if present. Returns the names, and true for `=`.
    fn declaration(&mut self) -> (Vec<String>, bool) {
        let token = |ahead: usize| self.tokens.get(self.position + ahead).map(|p| &p.token);
        let (names, used) = match (token(0), token(1), token(2)) {
            (Some(Token::Variable(k)), Some(Token::Comma), Some(Token::Variable(v))) => {
                (vec![k.clone(), v.clone()], 3)
            }
            (Some(Token::Variable(v)), _, _) => (vec![v.clone()], 1),
            _ => return (Vec::new(), false),
        };
        let assigns = match token(used) {
            Some(Token::Declare) => false,
            Some(Token::Assign) => true,
            _ => return (Vec::new(), false),
        };
        self.position += used + 1;
        (names, assigns)
    }

    fn term(&mut self) -> Result<Term, String> {
        let Some(PositionedToken {
            token,
            line,
            column,
        }) = self.next_token()
        else {
            return self.fail("unclosed action");
        };
        let mut fields = Vec::new();
        let kind = match token {
            Token::Dot => TermKind::Dot,
            Token::Field { name, .. } => {
                fields.push(name);
                TermKind::Dot
            }
            Token::Variable(name) => TermKind::Variable(name),
            Token::Literal(value) => TermKind::Literal(value),
            Token::Identifier(name)
                if functions::is_builtin(&name) || self.functions.contains(&name.as_str()) =>
            {
                TermKind::Function(name)
            }
            Token::Identifier(name) => return self.fail(&format!("function {name:?} not defined")),
            Token::ParenOpen => {
                let pipe = self.pipe("parenthesized pipeline")?;
                match self.next_token().map(|p| p.token) {
                    Some(Token::ParenClose) => TermKind::Paren(Box::new(pipe)),
                    _ => return self.fail("unclosed left paren"),
                }
            }
            _ => return self.fail("unexpected token in command"),
        };
        while let Some(Token::Field {
            name,
            after_space: false,
        }) = self.peek()
        {
            fields.push(name.clone());
            self.position += 1;
        }
        Ok(Term {
            kind,
            fields,
            line,
            column,
        })
    }
}
