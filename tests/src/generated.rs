//! Stack files and env files generated from a seed, for differential tests.

/// SplitMix64.
pub struct Random {
    pub state: u64,
}

impl Random {
    /// Returns a number that is less than `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    /// Returns one of the choices.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Joins one to `max` choices.
    fn concat_some(&mut self, choices: &[&str], max: usize) -> String {
        (0..=self.below(max)).map(|_| self.pick(choices)).collect()
    }

    /// Nothing, a space, or a line break with an indentation around a service's keys.
    fn gap(&mut self) -> &'static str {
        self.pick(&[
            "",
            " ",
            "\t",
            "\n",
            "\n  ",
            "\n    ",
            "\n      ",
            " # note\n    ",
        ])
    }

    fn scalar(&mut self) -> String {
        let text = self.concat_some(
            &["a", "b c", "é", "x:y", "-v", "#", "$$", "/", "=", "1.0x"],
            3,
        );
        match self.below(4) {
            0 => format!(
                "\"{text}{}{}\"",
                self.gap(),
                self.pick(&["", "\\n", "\\\\", "\\x41", "z"])
            ),
            1 => format!("'{text}{}{}'", self.gap(), self.pick(&["", "''", "\\"])),
            _ => format!("w{text}"),
        }
    }

    fn list(&mut self) -> String {
        let is_flow = self.below(3) > 0;
        let indent = self.pick(&["\n    - ", "\n      - "]);
        let items: Vec<String> = (0..=self.below(3))
            .map(|_| {
                if is_flow {
                    format!("{}{}", self.gap(), self.scalar())
                } else {
                    format!("{indent}{}", self.scalar())
                }
            })
            .collect();
        if is_flow {
            format!(
                " [{}{}{}]",
                items.join(","),
                self.pick(&["", ","]),
                self.gap()
            )
        } else {
            items.concat()
        }
    }

    fn block(&mut self) -> String {
        let head = self.pick(&["|", ">", "|-", ">-", "|+", "| # note"]);
        let lines = ["\n        a", "\n        b c ", "\n", "\n        # d"];
        format!("{head}\n        first{}", self.concat_some(&lines, 3))
    }
}

/// A stack file in one of the many layouts that people write. Some are not valid.
pub fn stack_file(seed: u64) -> String {
    let mut random = Random { state: seed };
    let start = random.pick(&["", "---\n", "\u{feff}", "# stack\n", "%YAML 1.1\n---\n"]);
    let key = random.pick(&["one", "&k one", "\"one\""]);
    let anchor = random.pick(&["", "&v "]);
    let mut text = format!(
        "{start}services:\n  web:\n    image: web\n    command:{}",
        random.list()
    );
    text += &format!("\n    labels:\n      {key}: {anchor}{}", random.scalar());
    text += &format!(
        "\n      two: {}",
        if anchor.is_empty() { "x" } else { "*v" }
    );
    text += &format!("\n      three: {}", random.block());
    text += random.pick(&["", "\n", "\n...\n", "\n# end"]);
    match random.below(5) {
        0 => text.replace('\n', "\r\n"),
        _ => text,
    }
}

/// An env file that sets some of `A`, `B` and `C`. Some are not valid.
pub fn env_file(seed: u64) -> String {
    const PARTS: &[&str] = &[
        "a",
        "b c",
        " ",
        "#",
        " #",
        "é",
        "=",
        ":",
        "\\",
        "\\\\",
        "\\n",
        "\\t",
        "\\$",
        "\\0101",
        "$",
        "$$",
        "$A",
        "${A}",
        "${B:-x}",
        "${NONE:-$A}",
        "${NONE-{y}}",
        "${A:+z}",
        "$(id)",
        "$2y$10",
        "{",
        "}",
    ];
    let mut random = Random { state: seed };
    let end = random.pick(&["\n", "\n", "\r\n"]);
    let line = |name: &str| {
        let value = random.concat_some(PARTS, 4);
        let value = match random.below(6) {
            0 => format!("\"{value}{}\"", random.pick(&["", "\nmore", "\\\"", "'"])),
            1 => format!("'{value}{}'", random.pick(&["", "\nmore", "\\'", "\""])),
            2 => format!("\"{value}\" # note"),
            _ => value,
        };
        let before = random.pick(&["", "", "", "", "export ", "  ", "# note\n", "\n"]);
        let sign = random.pick(&["=", "=", "=", "=", "=", " = ", ": "]);
        format!("{before}{name}{sign}{value}{end}")
    };
    ["A", "B", "C"].map(line).concat()
}
