"""Patterns of AMQP frames, for a proxy that drops them."""

import re

#: A frame of AMQP with basic.ack, before and after the method's number.
CONFIRM = re.compile(rb"(\x01..\0\0\0\x0d\0\x3c\0)\x50(.{9}\xce)", re.DOTALL)
