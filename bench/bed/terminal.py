"""``terminal.py FOLDER ANSWER COMMAND ...`` runs a command with a terminal as its input, on which
the answer has been typed."""

import os
import sys

if __name__ == "__main__":
    folder, answer, *command = sys.argv[1:]
    keyboard, terminal = os.openpty()
    os.write(keyboard, f"{answer}\n".encode())
    os.set_inheritable(keyboard, True)
    os.dup2(terminal, 0)
    os.chdir(folder)
    os.execv(command[0], command)
