<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Portolan</short>
  <description>Gossip and overlay between nodes</description>
  <port protocol="tcp" port="7946"/>
  <port protocol="udp" port="7946"/>
  <port protocol="udp" port="4789"/>
  <port protocol="udp" port="7949"/>
</service>
