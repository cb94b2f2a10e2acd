//! Tests of the built binary, as users and scripts run it: its output and its exit codes.

#[cfg(test)]
mod cli {
    mod alone;
    mod asking;
    mod manual;
    mod run;
    mod size;
    mod trace;
    mod whoami;
}
