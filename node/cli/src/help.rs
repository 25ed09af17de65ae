//! The top-level help, with the commands grouped by task.
//!
//! clap has one heading for all subcommands, so it renders each group as a list of its own. For
//! scripts, the lists still form one section: only a command's name starts in the third column, and
//! the first empty line is the end. Headings are indented like the rest of a wrapped description.

use clap::Command;

/// The help wraps at this width, also in a wider terminal.
pub(super) const COLUMNS_MAX: usize = 100;

/// clap's space before and after a command's name.
const GAP: &str = "  ";

/// Each visible command is in exactly one group.
const GROUPS: &[Group] = &[
    Group {
        heading: "Start and stop a node",
        commands: &["run", "create", "join", "service", "drain", "leave"],
    },
    Group {
        heading: "Manage members",
        commands: &["invite", "members", "group", "expel"],
    },
    Group {
        heading: "Keep a node safe",
        commands: &["backup", "restore"],
    },
    Group {
        heading: "Reach machines",
        commands: &["reach", "allow", "proxy"],
    },
    Group {
        heading: "Share servers and host sites",
        commands: &["share", "forward", "shares", "deploy", "gateway"],
    },
    Group {
        heading: "Keep the data of services",
        commands: &["state", "secret"],
    },
    Group {
        heading: "Send streams and files",
        commands: &["send", "receive", "bridge", "publish", "subscribe"],
    },
    Group {
        heading: "Manage applications and keys",
        commands: &["app", "name", "id"],
    },
    Group {
        heading: "Configure the node",
        commands: &["config", "limit", "prices", "reload", "env"],
    },
    Group {
        heading: "Inspect the node",
        commands: &["status", "doctor", "peers", "events", "usage"],
    },
    Group {
        heading: "Inspect the network",
        commands: &["ping", "resolve", "overlays", "dicast", "market"],
    },
    Group {
        heading: "Other",
        commands: &["call", "completions", "help"],
    },
];

/// Groups the commands in the help of `program`. Parsing and the help of subcommands are unchanged.
pub(super) fn group_commands(program: Command) -> Command {
    // Building adds the command `help`.
    let mut built = program.clone();
    built.build();

    let names = GROUPS.iter().flat_map(|group| group.commands);
    let name_width = names.map(|name| name.len()).max().unwrap_or_default();
    let lists: Vec<String> = GROUPS
        .iter()
        .map(|group| group.render(&built, name_width))
        .collect();

    // An empty line would end the section.
    let commands = lists.join(&format!("{GAP}\n"));
    let header = built.get_styles().get_header();
    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {header}Commands:{header:#}\n{commands}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

/// The commands for one task.
struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

impl Group {
    /// The heading and the commands, as lines with clap's styles and wrapping.
    fn render(&self, program: &Command, name_width: usize) -> String {
        let mut list = Command::new("group")
            .help_template("{subcommands}")
            .disable_help_subcommand(true)
            .max_term_width(COLUMNS_MAX);

        for name in self.commands {
            let command = program
                .find_subcommand(name)
                .expect("groups name existing commands");
            let about = command.get_about().cloned().unwrap_or_default();
            // Padding aligns the descriptions of all groups.
            list = list.subcommand(Command::new(format!("{name:name_width$}")).about(about));
        }

        let indent = " ".repeat(name_width + 2 * GAP.len());
        let header = program.get_styles().get_header();
        let rows = list.render_help();
        format!(
            "{indent}{header}{}:{header:#}\n{}",
            self.heading,
            rows.ansi()
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::command::Cli;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let mut program = Cli::command();
        program.build();
        let mut visible: Vec<&str> = program
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        visible.sort_unstable();

        let mut grouped = grouped_names();
        grouped.sort_unstable();

        assert_eq!(grouped, visible);
    }

    #[test]
    fn scripts_find_all_commands_in_one_section() {
        let help = group_commands(Cli::command()).render_help().to_string();

        let section = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        let names: Vec<&str> = section
            .map_while(|line| line.strip_prefix("  ")?.split(' ').next())
            .filter(|name| !name.is_empty())
            .collect();

        assert_eq!(names, grouped_names());
    }

    #[test]
    fn grouping_adds_headings_and_loses_no_line() {
        let plain = Cli::command().render_help().to_string();
        let mut expected = text_lines(&plain);
        expected.extend(GROUPS.iter().map(|group| format!("{}:", group.heading)));
        expected.sort_unstable();

        let grouped = group_commands(Cli::command()).render_help().to_string();
        let mut lines = text_lines(&grouped);
        lines.sort_unstable();

        assert_eq!(lines, expected);
    }

    fn grouped_names() -> Vec<&'static str> {
        GROUPS
            .iter()
            .flat_map(|group| group.commands)
            .copied()
            .collect()
    }

    fn text_lines(help: &str) -> Vec<String> {
        help.lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(str::to_owned)
            .collect()
    }
}
