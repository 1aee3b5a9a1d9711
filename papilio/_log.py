"""The logger ``papilio``, which receives the messages of a training process's Python code.

The logger has no handler. Until the program configures logging, Python's handler of last resort
writes each message to stderr as it is. That handler drops levels below WARNING, so Papilio does not
use them.
"""

import logging

logger = logging.getLogger("papilio")
